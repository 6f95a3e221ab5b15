//! A web console and a command-line tool for [`ringlog`] brokers.
//!
//! A [`Console`] shows what a broker is doing, explains why a group is stalled, and lets an operator
//! read records and retry, redrive, seek or pause. It is one page that is embedded in the program
//! and makes no external requests. The `ringlog` command uses the same [JSON API](protocol).
//!
//! # Serving it on its own
//!
//! This works with or without an async runtime:
//!
//! ```
//! use ringlog::{Broker, admin::Admin};
//! use ringlog_console::{BearerTokens, Console, Permission, Token};
//!
//! let broker = Broker::new();
//!
//! let token = Token::generate();
//! let policy = BearerTokens::new().grant(&token, Permission::ALL);
//! let server = Console::new(Admin::new(&broker), policy).serve(0)?;
//!
//! println!("The console is at {}", token.link(server.url()));
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! # Mounting it in an axum router
//!
//! ```
//! use axum::{Router, routing::get};
//! use ringlog::{Broker, admin::Admin};
//! use ringlog_console::{BearerTokens, Console, Permission, Token};
//!
//! # let broker = Broker::new();
//! # let [support, on_call] = [(); 2].map(|()| Token::generate());
//! let policy = BearerTokens::new()
//!     .grant_to("support", support, [Permission::View])
//!     .grant_to("on-call", on_call, Permission::ALL);
//! let console = Console::new(Admin::new(&broker), policy).allow_host("jobs.example.com");
//!
//! let app: Router = Router::new()
//!     .route("/", get(|| async { "Hello" }))
//!     .merge(console.router("/console"));
//! ```
//!
//! # Security
//!
//! - An [`AccessPolicy`] gives each request its [permissions](Permission). Only the page's own
//!   files, which contain no data, need none.
//! - Only [`ReadData`](Permission::ReadData) reveals payloads, keys, and the errors of user code.
//! - [`serve`](Console::serve) bounds its connections, so they cannot use up the program's files.
//! - The `Host` must be a loopback name or an [allowed](Console::allow_host) one.
//! - A browser's requests from other sites are refused, so a policy can rely on a cookie.
//! - Every change is [logged](Console::log_changes_with), and a repeated request is carried out once.
//! - The console does not encrypt. Beyond the loopback interface, serve it through TLS.
//!
//! # Features
//!
//! | Feature | Adds |
//! |---|---|
//! | `cli` (default) | The `ringlog` command, and `durable` |
//! | `durable` | Backups of a broker's directory |
//! | `tls` | `https` URLs in the `ringlog` command, and `cli` |

#![forbid(unsafe_code)]
// On docs.rs, this marks each item with the features that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]

mod access;
mod page;
pub mod protocol;
mod redact;
mod server;
mod tokens;

pub use crate::access::{Access, AccessPolicy};
pub use crate::protocol::Permission;
pub use crate::server::console::Console;
pub use crate::server::standalone::Server;
pub use crate::tokens::{BearerTokens, InvalidToken, Token};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
