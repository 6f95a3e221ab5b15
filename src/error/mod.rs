//! Errors that most programs only pass on.
//!
//! [`Error`], [`PublishError`], [`RecvError`], [`CloseError`](crate::CloseError) and [`Failure`] are
//! in the crate's root.

// This folder defines the errors of the whole library:
//
// | File | Contents |
// |---|---|
// | `control` | `Error`, and the errors of receiving and settling |
// | `publish`, `confirm` | `PublishError` and `ConfirmError`, which `tests/integration/publish` tests |
// | `storage` | `StorageError`, from a disk or a server |
// | `failure` | `Failure`, which a handler returns |
// | `refusal` | The sources by which a failure shows that its record is not to blame |
// | `causes` | Formatting an error with its sources |
// | `halt`, `status` | Why a group does not advance. Errors contain these, and `stats` exports them. |
//
// `CloseError` contains a report, so it is defined in `stats::close_report`.

pub(crate) mod causes;
mod confirm;
pub(crate) mod control;
pub(crate) mod failure;
pub(crate) mod halt;
pub(crate) mod publish;
pub(crate) mod refusal;
pub(crate) mod status;
pub(crate) mod storage;

pub use crate::position::ParsePositionError;
pub use confirm::ConfirmError;
pub use control::{CloseProblems, SettleError};
pub(crate) use control::{Error, RecvError};
pub(crate) use failure::Failure;
pub use publish::UnconfirmedReason;
pub(crate) use publish::{PublishError, PublishErrorKind};
pub use storage::{StorageError, StorageErrorKind};
