//! Formatting an error together with its causes.

use std::error::Error;
use std::{fmt, iter};

use crate::sync::unwind;

/// The most causes that are formatted. A chain of causes can be cyclic.
const MAX_CAUSES: usize = 32;

/// Displays an error and its causes, separated by colons.
pub(crate) struct WithCauses<'a>(pub(crate) &'a (dyn Error + 'static));

impl WithCauses<'_> {
    /// Formats the error, which runs user code. This does not panic.
    pub(crate) fn to_message(&self) -> String {
        let message = unwind::contain(|| self.to_string());

        message.unwrap_or_else(|| "the error could not be formatted".into())
    }
}

impl fmt::Display for WithCauses<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)?;

        let causes = iter::successors(self.0.source(), |&cause| cause.source());
        for cause in causes.take(MAX_CAUSES) {
            write!(f, ": {cause}")?;
        }
        Ok(())
    }
}
