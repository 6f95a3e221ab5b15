//! The checks of a request's origin and form.
//!
//! Three independent checks keep another site from making a change with an operator's cookie. The
//! browser must not say that the request comes from another origin. The body must be JSON, which a
//! form cannot send. The request must have an `Idempotency-Key`, and a browser sends such a header
//! to another origin only after a CORS preflight, which the console refuses.

use axum::body::{Body, Bytes};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, header};

use super::reply::Reply;

const MAX_KEY_LEN: usize = 64;

/// Refuses a request that a browser has sent for a page of another origin.
pub(super) fn check_origin(headers: &HeaderMap, host: &Authority) -> Result<(), Reply> {
    // `Sec-Fetch-Site` takes precedence, because it stays correct if a proxy rewrites `Host`.
    // Browsers send it only over TLS and to loopback addresses.
    let is_own = match (headers.get("sec-fetch-site"), headers.get(header::ORIGIN)) {
        (Some(site), _) => site == "same-origin" || site == "none",
        (None, Some(origin)) => {
            let origin = origin.to_str().unwrap_or_default();
            origin
                .split_once("://")
                .is_some_and(|(_, name)| name == *host)
        }
        (None, None) => true,
    };

    if !is_own {
        let error = "the request comes from another site";
        return Err(Reply::problem(StatusCode::FORBIDDEN, error));
    }
    Ok(())
}

pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<&[u8], Reply> {
    match headers.get("idempotency-key") {
        Some(key) if (1..=MAX_KEY_LEN).contains(&key.len()) => Ok(key.as_bytes()),
        _ => {
            let error =
                format!("a change needs an `Idempotency-Key` of 1 to {MAX_KEY_LEN} characters");
            Err(Reply::problem(StatusCode::BAD_REQUEST, error))
        }
    }
}

pub(super) async fn json_body(
    headers: &HeaderMap,
    body: Body,
    max_bytes: usize,
) -> Result<Bytes, Reply> {
    let content_type = headers.get(header::CONTENT_TYPE);
    let content_type = content_type.and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|value| value.split(';').next());
    if !media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("application/json")) {
        let error = "a change needs `Content-Type: application/json`";
        return Err(Reply::problem(StatusCode::UNSUPPORTED_MEDIA_TYPE, error));
    }

    // The other cause of an error is a broken connection, whose client cannot read the reply.
    axum::body::to_bytes(body, max_bytes).await.map_err(|_| {
        let error = format!("the body exceeds {max_bytes} bytes");
        Reply::problem(StatusCode::PAYLOAD_TOO_LARGE, error)
    })
}
