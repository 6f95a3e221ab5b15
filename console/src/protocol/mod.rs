//! The JSON API that the page and the `ringlog` command use.
//!
//! Each type that implements [`Call`] is one route below the console's URL:
//!
//! | Permission | Request | Parameters |
//! |---|---|---|
//! | `View` or `ReadData` | `GET api/NAME` | the type's fields, in the query string |
//! | `Change` | `POST api/NAME` | the type as a JSON body |
//!
//! The name of a route is its [`Call::NAME`]. For example, [`GetDeadLetters`] is
//! `GET api/dead-letters?topic=orders&group=billing`.
//!
//! A `POST` needs the headers `Content-Type: application/json` and `Idempotency-Key`, whose value
//! is up to 64 characters that the client has chosen at random. If the request is repeated with the
//! same key, it gets the first response again, and changes nothing. A console remembers the keys of
//! its last 1,024 changes, until the program exits.
//!
//! `GET api/session` returns a [`Session`] to a request that has any permission.
//!
//! A response with status 200 has the call's [output](Call::Output). Any other has a [`Problem`]:
//!
//! | Status | Cause |
//! |---|---|
//! | 400, 422 | The parameters are malformed, or not valid for this broker. |
//! | 401 | The access policy gives the request no permission. |
//! | 403 | The request lacks the route's permission, or comes from another site. |
//! | 404 | The route, topic, group or partition is unknown. |
//! | 405, 415 | The method or the content type is wrong. |
//! | 409 | The `Idempotency-Key` belongs to another request. |
//! | 412 | The plan of an [`ApplySeek`] is outdated, and nothing has changed. |
//! | 413 | The body exceeds 64 KiB, or 16 MiB for an [`ApplySeek`]. |
//! | 421 | The `Host` is not [allowed](crate::Console::allow_host). |
//! | 500 | The call or the access policy has panicked. |
//! | 503 | The broker is closed, its storage has failed, or too many calls are running. |

mod call;
mod changes;
mod error_counts;
mod reads;
mod search;
mod unopened;

pub use self::call::{Call, Permission, Problem, Session};
pub use self::changes::{
    ApplySeek, Backup, BackupReport, DeadLetterNow, DeleteDeadLetters, Redrive, RetryNow, Seek,
    SetPaused,
};
pub use self::error_counts::{ErrorCount, ErrorCounts};
pub use self::reads::{
    GetDeadLetters, GetDelayedKeys, GetDiagnosis, GetGroup, GetHistory, GetOverview, GetRecords,
    GetRetries, GetSeekPlan, GetTopic, GroupPage, OverviewPage, Sample, SearchRecords,
};
pub use self::search::{DeadLetterFilter, DeadLetterMatches, SearchDeadLetters};
pub use self::unopened::{GetUnopenedGroups, UnopenedGroup};
