//! Replies and their headers.

use axum::body::Bytes;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use ringlog::Error;
use ringlog::error::StorageErrorKind;
use serde::Serialize;

use crate::access::Access;
use crate::protocol::{Permission, Problem};

/// Text cannot become markup or script: nothing inline runs, and without a Trusted Types policy the
/// browser refuses `innerHTML` and its relatives.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

const SECURITY_HEADERS: [(&str, &str); 7] = [
    ("cache-control", "no-store"),
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
];

/// Adds the headers that every response has.
pub(super) fn secure(response: impl IntoResponse) -> Response {
    (SECURITY_HEADERS, response).into_response()
}

/// A status with a JSON body.
#[derive(Clone, Debug)]
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) body: Bytes,
    /// The body for a caller that may read data, if `body` leaves out the text of user code.
    detailed_body: Option<Bytes>,
}

impl Reply {
    /// Returns the reply with all the details that a caller may see.
    pub(super) fn for_caller(mut self, access: &Access) -> Self {
        if let Some(body) = self.detailed_body.take()
            && access.permissions().contains(&Permission::ReadData)
        {
            self.body = body;
        }
        self
    }

    pub(super) fn output(output: &impl Serialize) -> Self {
        Self::json(StatusCode::OK, output)
    }

    pub(super) fn problem(status: StatusCode, error: impl ToString) -> Self {
        let problem = Problem {
            error: error.to_string(),
            partial: false,
        };

        Self::json(status, &problem)
    }

    /// Leaves out the panic's message, which can contain data that the caller may not read.
    pub(super) fn panicked(what: &str) -> Self {
        let error = format!("{what} has panicked; see the program's output");

        Self::problem(StatusCode::INTERNAL_SERVER_ERROR, error)
    }

    fn json(status: StatusCode, body: &impl Serialize) -> Self {
        match serde_json::to_vec(body) {
            Ok(body) => Self {
                status,
                body: body.into(),
                detailed_body: None,
            },
            Err(error) => Self::problem(StatusCode::INTERNAL_SERVER_ERROR, error),
        }
    }
}

impl From<Error> for Reply {
    fn from(error: Error) -> Self {
        let status = match error {
            Error::TopicNotFound(_) | Error::GroupNotFound(_) | Error::PartitionNotFound(_) => {
                StatusCode::NOT_FOUND
            }
            Error::InvalidConfig { .. } | Error::OffsetOutOfRange { .. } => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            Error::OutdatedSeekPlan { .. } => StatusCode::PRECONDITION_FAILED,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };

        let partial = matches!(error, Error::PartialSeek { .. });
        let reply = |error| Self::json(status, &Problem { error, partial });

        let detailed = reply(error.to_string());
        if !may_quote_user_code(&error) {
            return detailed;
        }

        let summary = "the call has failed; the details need the permission `ReadData`";
        Self {
            detailed_body: Some(detailed.body),
            ..reply(summary.into())
        }
    }
}

/// Returns whether the message of an error can have the text of a handler, codec, offset store or
/// executor, which can quote application data.
fn may_quote_user_code(error: &Error) -> bool {
    use StorageErrorKind::{Decode, Encode};

    match error {
        Error::Storage(error) => matches!(error.kind(), Decode | Encode),
        Error::PartialSeek { cause, .. } => may_quote_user_code(cause),
        Error::InvalidConfig { .. }
        | Error::TopicNotFound(_)
        | Error::GroupNotFound(_)
        | Error::PartitionNotFound(_)
        | Error::OffsetOutOfRange { .. }
        | Error::OutdatedSeekPlan { .. }
        | Error::Closed
        | Error::TimedOut
        | Error::WouldDeadlock => false,
        _ => true,
    }
}

impl IntoResponse for Reply {
    fn into_response(self) -> Response {
        let content_type = [(header::CONTENT_TYPE, "application/json")];
        let mut response = (self.status, content_type, self.body).into_response();

        if self.status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Bearer");
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }
}
