//! The HTTP server.
//!
//! Every request goes through [`Handler::answer`](handler::Handler::answer), in these steps:
//!
//! 1. Its `Host` is checked ([`hosts`]). A file of the page needs nothing more.
//! 2. It must not come from another site ([`request`]).
//! 3. The access policy must give it the permission of its route ([`routes`]).
//! 4. If it repeats a change, it gets the reply of the first request ([`repeats`]).
//! 5. The call runs on a thread of its own ([`threads`]), which also logs a change ([`log`]).
//! 6. The reply gets the security headers ([`reply`]).

mod connections;
pub(crate) mod console;
mod handler;
mod history;
mod hosts;
mod log;
mod overviews;
mod repeats;
mod reply;
mod request;
mod routes;
pub(crate) mod standalone;
mod threads;
