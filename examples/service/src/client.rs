//! Calling a customer's endpoint.

use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode, Uri, header};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use ringlog::Failure;
use ringlog::future::OwnedRecord;
use tokio::time::{Instant, timeout_at};

use crate::webhooks::Event;

/// The longest response body that is quoted in an error.
const MAX_EXPLANATION_BYTES: usize = 512;

/// Returns `true` for a plain HTTP address on this machine. The example calls no other, so that
/// its users cannot make it send requests into a network.
pub fn is_local(url: &str) -> bool {
    let Ok(uri) = url.parse::<Uri>() else {
        return false;
    };

    uri.scheme_str() == Some("http") && matches!(uri.host(), Some("127.0.0.1" | "[::1]"))
}

/// An HTTP client. Its clones share their connections.
#[derive(Clone, Debug)]
pub struct Client {
    http: hyper_util::client::legacy::Client<HttpConnector, String>,
    timeout: Duration,
}

impl Client {
    /// Creates a client whose calls fail unless the endpoint answers within `timeout`.
    pub fn new(timeout: Duration) -> Self {
        let builder = hyper_util::client::legacy::Client::builder(TokioExecutor::new());

        Self {
            http: builder.build_http(),
            timeout,
        }
    }

    /// Makes one attempt to deliver an event.
    ///
    /// # Errors
    ///
    /// An answer that a retry cannot change rejects the event. Any other failure retries it.
    pub async fn deliver(self, event: OwnedRecord<Event>) -> Result<(), Failure> {
        // A crash can repeat a call, so the endpoint gets an id with which to detect that.
        let request = Request::post(&event.url)
            .header(header::CONTENT_TYPE, "application/json")
            .header("webhook-id", event.offset())
            .header("webhook-attempt", event.attempt())
            .body(event.data.to_string())
            .map_err(Failure::reject)?;

        let deadline = Instant::now() + self.timeout;
        let response = timeout_at(deadline, self.http.request(request)).await?;

        // The client's own message does not include the cause, such as a refused connection.
        let response = response.map_err(|error| format!("{:#}", anyhow::Error::new(error)))?;

        let status = response.status();
        if status.is_success() {
            return Ok(());
        }

        // An operator reads this message in the console, and the body often has the cause.
        let mut message = format!("the endpoint answered {status}");
        let body = axum::body::to_bytes(Body::new(response.into_body()), MAX_EXPLANATION_BYTES);
        if let Ok(Ok(body)) = timeout_at(deadline, body).await
            && !body.is_empty()
        {
            message = format!("{message}: {}", String::from_utf8_lossy(&body).trim());
        }

        let is_temporary = matches!(
            status,
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS
        );
        if status.is_client_error() && !is_temporary {
            return Err(Failure::reject(message));
        }
        Err(message.into())
    }
}
