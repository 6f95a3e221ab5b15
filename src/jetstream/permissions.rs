//! The subjects to which the client's user may publish.
//!
//! The server does not answer a publish that it forbids. It tells only the client's event callback,
//! which belongs to the application, so the permissions must be requested.

use serde::Deserialize;
use tokio::time::timeout;

use super::server::Server;
use crate::broker::wildcard::pattern::matches_pattern;

const USER_INFO: &str = "$SYS.REQ.USER.INFO";

#[derive(Default, Deserialize)]
pub(super) struct PublishPermissions {
    /// `None` allows all subjects.
    allow: Option<Vec<String>>,
    deny: Option<Vec<String>>,
}

impl PublishPermissions {
    /// Returns `None` if the server is unavailable, or if the user may not make this request.
    pub(super) async fn request(server: &Server) -> Option<Self> {
        server.check_connected().ok()?;

        let request = server.client.request(USER_INFO, "".into());
        let reply = timeout(server.config.request_timeout, request).await;
        Self::parse(&reply.ok()?.ok()?.payload)
    }

    pub(super) fn parse(reply: &[u8]) -> Option<Self> {
        let reply: serde_json::Value = serde_json::from_slice(reply).ok()?;

        match reply.get("data")?.pointer("/permissions/publish") {
            None | Some(serde_json::Value::Null) => Some(Self::default()),
            Some(permissions) => Self::deserialize(permissions).ok(),
        }
    }

    pub(super) fn allows(&self, subject: &str) -> bool {
        let includes = |patterns: &[String]| patterns.iter().any(|p| matches_pattern(p, subject));

        let is_allowed = self.allow.as_deref().is_none_or(includes);
        let is_denied = self.deny.as_deref().is_some_and(includes);
        is_allowed && !is_denied
    }
}

#[cfg(test)]
mod tests {
    use super::PublishPermissions;

    #[test]
    fn subject_must_be_allowed_and_not_denied() {
        for (publish, is_allowed) in [
            ("null", true),
            (r#"{"allow": ["a.*.c"]}"#, true),
            (r#"{"allow": ["x", "a.>"], "deny": ["a.b"]}"#, true),
            (r#"{"allow": ["a.*", "a.b.c.>", "a.x.c"]}"#, false),
            (r#"{"allow": [">"], "deny": ["a.b.c"]}"#, false),
        ] {
            let reply = format!(r#"{{"data": {{"permissions": {{"publish": {publish}}}}}}}"#);
            let permissions = PublishPermissions::parse(reply.as_bytes()).unwrap();
            assert_eq!(permissions.allows("a.b.c"), is_allowed, "{publish}");
        }
    }
}
