//! The check of the `Host` header.
//!
//! Another site can make its own name resolve to the console's address (DNS rebinding). A browser
//! then treats that site and the console as one origin, but still sends the site's name as `Host`.

use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};

use super::reply::Reply;

/// The allowed hosts. One without a port matches any port.
#[derive(Debug)]
pub(super) struct Hosts(Vec<Authority>);

impl Hosts {
    pub(super) fn loopback() -> Self {
        let names = ["localhost", "127.0.0.1", "[::1]"];

        Self(names.map(Authority::from_static).into())
    }

    #[track_caller]
    pub(super) fn allow(&mut self, host: &str) {
        let Some(host) = parse(host.as_bytes()) else {
            panic!("`{host}` is not a host name or address with an optional port");
        };

        self.0.push(host);
    }

    /// Returns the host that a request is addressed to, if it is allowed.
    pub(super) fn check(&self, request: &Parts) -> Result<Authority, Reply> {
        let Some(host) = host_of(request) else {
            let error = "the request needs exactly one valid `Host`";
            return Err(Reply::problem(StatusCode::BAD_REQUEST, error));
        };

        let matches = |allowed: &Authority| {
            let port_matches = allowed.port().is_none() || allowed.port_u16() == host.port_u16();
            port_matches && allowed.host().eq_ignore_ascii_case(host.host())
        };
        if !self.0.iter().any(matches) {
            let error = format!("the host `{host}` is not allowed; see `Console::allow_host`");
            return Err(Reply::problem(StatusCode::MISDIRECTED_REQUEST, error));
        }
        Ok(host)
    }
}

/// HTTP/1 has the host in a header, and HTTP/2 in the URI. If a request names several hosts,
/// they must be the same.
fn host_of(request: &Parts) -> Option<Authority> {
    let in_uri = request.uri.authority().map(|host| host.as_str().as_bytes());
    let in_headers = request.headers.get_all(header::HOST).iter();
    let mut hosts = in_headers.map(|host| host.as_bytes()).chain(in_uri);

    let host = hosts.next()?;
    if hosts.any(|other| !other.eq_ignore_ascii_case(host)) {
        return None;
    }
    parse(host)
}

/// Parses `name` or `name:port`. `Authority` also accepts a user name, and any text as the port.
fn parse(text: &[u8]) -> Option<Authority> {
    let host = Authority::try_from(text).ok()?;
    let rebuilt = match host.port() {
        Some(port) => format!("{}:{}", host.host(), port.as_u16()),
        None => host.host().to_owned(),
    };

    let is_name = !host.host().is_empty() && !host.host().contains('*');
    (is_name && rebuilt.as_bytes() == text).then_some(host)
}
