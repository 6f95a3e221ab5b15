//! The policy that gives permissions to secret tokens.

use std::str::FromStr;
use std::{error, fmt};

use axum::http::{HeaderMap, header};
use subtle::ConstantTimeEq;

use crate::access::{Access, AccessPolicy};
use crate::protocol::Permission;

const MIN_TOKEN_LEN: usize = 16;

/// A secret of at least 16 characters, which are ASCII letters, digits or any of `-._~+/=`.
///
/// `Debug` does not show it. [`AsRef<str>`] and [`link`](Self::link) do.
///
/// # Examples
///
/// ```
/// use ringlog_console::Token;
///
/// let token = match std::env::var("CONSOLE_TOKEN") {
///     Ok(text) => text.parse()?,
///     Err(_) => Token::generate(),
/// };
/// # Ok::<(), ringlog_console::InvalidToken>(())
/// ```
#[derive(Clone)]
pub struct Token(String);

impl Token {
    /// Generates a token of 128 random bits.
    ///
    /// # Panics
    ///
    /// Panics if the operating system's random number generator fails.
    pub fn generate() -> Self {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).expect("failed to get random bytes for a token");

        Self(format!("{:032x}", u128::from_le_bytes(bytes)))
    }

    /// Returns `URL#token=TOKEN`, which opens the console at `url` with this token.
    ///
    /// A browser does not send that fragment to a server, and the page removes it from the address.
    pub fn link(&self, url: &str) -> String {
        // Unescaped, a `+` would be read as a space.
        format!("{url}#token={}", self.0.replace('+', "%2B"))
    }
}

impl FromStr for Token {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~+/=".contains(&byte);
        if text.len() < MIN_TOKEN_LEN || !text.bytes().all(is_allowed) {
            return Err(InvalidToken);
        }

        Ok(Self(text.into()))
    }
}

impl AsRef<str> for Token {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

/// The error of parsing a [`Token`] that is too short or has other characters.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct InvalidToken;

impl fmt::Display for InvalidToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a token needs at least {MIN_TOKEN_LEN} characters, ")?;
        f.write_str("which are ASCII letters, digits or any of `-._~+/=`")
    }
}

impl error::Error for InvalidToken {}

/// The policy for requests with the header `Authorization: Bearer TOKEN`, which the page and the
/// `ringlog` command send.
///
/// See the [crate documentation](crate) for examples.
#[derive(Clone, Debug, Default)]
pub struct BearerTokens {
    grants: Vec<(Token, Access)>,
}

impl BearerTokens {
    /// Creates a policy that refuses every request.
    pub fn new() -> Self {
        Self::default()
    }

    /// Gives permissions to a token. The log calls the first one `token 1`, and so on.
    ///
    /// # Panics
    ///
    /// Panics if `token` is not a valid [`Token`], or already has a grant.
    #[must_use]
    #[track_caller]
    pub fn grant(
        self,
        token: impl AsRef<str>,
        permissions: impl IntoIterator<Item = Permission>,
    ) -> Self {
        let caller = format!("token {}", self.grants.len() + 1);

        self.grant_to(caller, token, permissions)
    }

    /// Gives permissions to a token that the log calls `caller`.
    ///
    /// # Panics
    ///
    /// Panics if `token` is not a valid [`Token`], or already has a grant.
    #[must_use]
    #[track_caller]
    pub fn grant_to(
        mut self,
        caller: impl Into<String>,
        token: impl AsRef<str>,
        permissions: impl IntoIterator<Item = Permission>,
    ) -> Self {
        let token: Token = match token.as_ref().parse() {
            Ok(token) => token,
            Err(error) => panic!("{error}"),
        };
        assert!(
            self.find(&token.0).is_none(),
            "the token already has a grant"
        );

        self.grants.push((token, Access::new(caller, permissions)));
        self
    }

    /// Returns the access of a token. The time that this takes does not depend on how much of the
    /// token is correct.
    fn find(&self, candidate: &str) -> Option<&Access> {
        let matches = |token: &Token| token.0.as_bytes().ct_eq(candidate.as_bytes()).into();
        let (_, access) = self.grants.iter().find(|(token, _)| matches(token))?;

        Some(access)
    }
}

impl AccessPolicy for BearerTokens {
    fn access(&self, headers: &HeaderMap) -> Option<Access> {
        let authorization = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
        let (scheme, token) = authorization.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("bearer") {
            return None;
        }

        self.find(token.trim_start()).cloned()
    }
}
