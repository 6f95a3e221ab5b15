//! The policy for bearer tokens.

use std::panic::catch_unwind;

use axum::http::HeaderMap;
use ringlog_console::{Access, AccessPolicy, BearerTokens, Permission, Token};

const VIEWER: &str = "0123456789abcdef";
const OPERATOR: &str = "0123456789+/ABCD==";

fn policy() -> BearerTokens {
    let policy = BearerTokens::new().grant(VIEWER, [Permission::View]);

    policy.grant_to("ada", OPERATOR, Permission::ALL)
}

fn access(authorization: &str) -> Option<Access> {
    let mut headers = HeaderMap::new();
    headers.insert("authorization", authorization.parse().unwrap());

    policy().access(&headers)
}

#[test]
fn only_the_whole_token_has_its_permissions() {
    let viewer = Access::new("token 1", [Permission::View]);
    assert_eq!(access(&format!("Bearer {VIEWER}")), Some(viewer));
    let operator = Access::new("ada", Permission::ALL);
    assert_eq!(access(&format!("bearer {OPERATOR}")), Some(operator));

    assert_eq!(policy().access(&HeaderMap::new()), None);
    for authorization in [
        "Bearer ",
        "Bearer 0123456789abcde",
        "Bearer 0123456789abcdeF",
        "Bearer 0123456789abcdef0",
        "Basic 0123456789abcdef",
        "0123456789abcdef",
    ] {
        assert_eq!(access(authorization), None, "{authorization}");
    }
}

#[test]
fn weak_or_repeated_token_is_rejected_without_being_shown() {
    for token in ["", "0123456789abcde", "0123456789 abcdef", VIEWER] {
        let panic = catch_unwind(|| policy().grant(token, Permission::ALL)).unwrap_err();

        let message = panic.downcast_ref::<String>();
        assert!(message.is_none_or(|message| !message.contains("0123")));
    }
    assert!(!format!("{:?}", policy()).contains("0123"));
}

#[test]
fn generated_tokens_are_valid_and_distinct() {
    let [first, second] = [(); 2].map(|()| Token::generate());

    assert_ne!(first.as_ref(), second.as_ref());
    assert!(first.as_ref().parse::<Token>().is_ok());
}

#[test]
fn link_has_the_token_in_its_fragment() {
    let token: Token = OPERATOR.parse().unwrap();

    assert_eq!(
        token.link("http://localhost/"),
        "http://localhost/#token=0123456789%2B/ABCD=="
    );
}
