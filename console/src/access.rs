//! Deciding what a request may do.

use axum::http::HeaderMap;

use crate::protocol::Permission;

/// Decides who has sent a request, and what it may do.
///
/// [`BearerTokens`](crate::BearerTokens) is a policy, and so is a closure. The console protects
/// against requests from other sites, so a policy can rely on a cookie.
///
/// # Examples
///
/// A policy for a program that can only be reached through a proxy, which authenticates its users:
///
/// ```
/// use axum::http::HeaderMap;
/// use ringlog_console::{Access, Console, Permission};
///
/// fn policy(headers: &HeaderMap) -> Option<Access> {
///     let user = headers.get("x-forwarded-user")?.to_str().ok()?;
///
///     match user {
///         "ada" => Some(Access::new(user, Permission::ALL)),
///         _ => Some(Access::new(user, [Permission::View])),
///     }
/// }
///
/// # let admin = ringlog::admin::Admin::new(&ringlog::Broker::new());
/// let console = Console::new(admin, policy);
/// ```
pub trait AccessPolicy: Send + Sync + 'static {
    /// Returns the access of a request with these headers, or `None` if it has none.
    ///
    /// This runs in the server's async task, so it must not block. A panic refuses the request.
    fn access(&self, headers: &HeaderMap) -> Option<Access>;
}

impl<F> AccessPolicy for F
where
    F: Fn(&HeaderMap) -> Option<Access> + Send + Sync + 'static,
{
    fn access(&self, headers: &HeaderMap) -> Option<Access> {
        self(headers)
    }
}

/// The sender of a request, and its permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    caller: String,
    permissions: Vec<Permission>,
}

impl Access {
    /// Gives `permissions` to `caller`. That name appears in the log, so it must not be a secret.
    pub fn new(
        caller: impl Into<String>,
        permissions: impl IntoIterator<Item = Permission>,
    ) -> Self {
        // This sorts the permissions and removes duplicates.
        let given: Vec<Permission> = permissions.into_iter().collect();
        let mut permissions = Permission::ALL.to_vec();
        permissions.retain(|permission| given.contains(permission));

        Self {
            caller: caller.into(),
            permissions,
        }
    }

    /// Returns the sender's name.
    pub fn caller(&self) -> &str {
        &self.caller
    }

    /// Returns its permissions, in the order of [`Permission::ALL`].
    pub fn permissions(&self) -> &[Permission] {
        &self.permissions
    }
}
