//! A client of the console's JSON API.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ringlog_console::protocol::{Backup, Call, Permission, Problem};
use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use ureq::{Agent, Proxy};

use crate::error::{CommandError, Result, Status};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// This is more than a full page of the largest dead letters takes.
const MAX_RESPONSE_BYTES: u64 = 256 << 20;

/// The URL of a console, as the user has passed it.
pub(crate) struct Link {
    /// The URL without its fragment. It ends with a slash.
    pub(crate) base: String,
    pub(crate) token: Option<String>,
    is_loopback: bool,
}

impl Link {
    /// No error quotes the URL, because a malformed one can have its token anywhere.
    pub(crate) fn parse(url: &str) -> Result<Self> {
        let invalid = |reason| {
            CommandError::usage(format!("the console's URL {reason}"))
                .hint("An example is http://127.0.0.1:8080/console/, which can end with #token=...")
        };

        let (base, fragment) = url.split_once('#').unwrap_or((url, ""));
        let uri: Uri = base.parse().map_err(|_| invalid("is malformed"))?;

        let (Some(scheme @ ("http" | "https")), Some(host)) = (uri.scheme_str(), uri.host()) else {
            return Err(invalid("must start with http:// or https://"));
        };
        let has_user = uri.authority().is_some_and(|it| it.as_str().contains('@'));
        if has_user || uri.query().is_some() {
            return Err(invalid("cannot have a user, a password or a query"));
        }
        if scheme == "https" && !cfg!(feature = "tls") {
            return Err(CommandError::usage("this build does not support https")
                .hint("Install one that does: cargo install ringlog-console --features tls"));
        }

        // A token can contain a plus sign, which a form would decode as a space.
        let fields: Vec<(String, String)> =
            serde_urlencoded::from_str(&fragment.replace('+', "%2B")).unwrap_or_default();
        let token = fields.into_iter().find(|(name, _)| name == "token");

        Ok(Self {
            base: format!("{}/", base.trim_end_matches('/')),
            token: token.map(|(_, value)| value),
            is_loopback: is_loopback(host),
        })
    }
}

fn is_loopback(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}

pub(crate) struct Client {
    agent: Agent,
    base: String,
    authorization: Option<HeaderValue>,
    timeout: Duration,
}

impl Client {
    pub(crate) fn new(link: Link, token: Option<&str>, timeout: Duration) -> Result<Self> {
        let authorization = token
            .map(|token| HeaderValue::try_from(format!("Bearer {}", token.trim())))
            .transpose()
            .map_err(|_| {
                CommandError::usage("the token has a line break or a control character")
            })?;

        // A proxy would see the token, and its loopback interface is not ours.
        let proxy = Proxy::try_from_env().filter(|_| !link.is_loopback);

        let config = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(proxy)
            .timeout_connect(Some(CONNECT_TIMEOUT));

        #[cfg(feature = "tls")]
        let config = config.tls_config(tls_config());

        Ok(Self {
            agent: config.build().new_agent(),
            base: link.base,
            authorization,
            timeout,
        })
    }

    pub(crate) fn call<C: Call>(&self, call: &C) -> Result<C::Output> {
        let request = if C::PERMISSION == Permission::Change {
            self.post(C::NAME, call)?
        } else {
            self.get(C::NAME, call)?
        };

        // A backup takes as long as its data needs.
        let timeout = (C::NAME != Backup::NAME).then_some(self.timeout);
        self.send(request, timeout)
    }

    fn get(&self, name: &str, parameters: &impl Serialize) -> Result<Request<Vec<u8>>> {
        let query = serde_urlencoded::to_string(parameters).expect("the parameters are flat");

        Request::get(format!("{}api/{name}?{query}", self.base))
            .body(Vec::new())
            .map_err(invalid_request)
    }

    fn post(&self, name: &str, body: &impl Serialize) -> Result<Request<Vec<u8>>> {
        let random = || getrandom::u64().expect("the system has random numbers");
        let key = format!("{:016x}{:016x}", random(), random());

        Request::post(format!("{}api/{name}", self.base))
            .header(header::CONTENT_TYPE, "application/json")
            .header("Idempotency-Key", key)
            .body(serde_json::to_vec(body).expect("all keys are strings"))
            .map_err(invalid_request)
    }

    fn send<T: DeserializeOwned>(
        &self,
        mut request: Request<Vec<u8>>,
        timeout: Option<Duration>,
    ) -> Result<T> {
        if let Some(value) = &self.authorization {
            let headers = request.headers_mut();
            headers.insert(header::AUTHORIZATION, value.clone());
        }

        let error = match self.exchange(request.clone(), timeout) {
            Ok(response) => return self.parse(&response),
            Err(error) => error,
        };

        // The repetition has the same idempotency key, so a change is not made twice.
        if matches!(error, ureq::Error::Io(_) | ureq::Error::ConnectionFailed)
            && let Ok(response) = self.exchange(request.clone(), timeout)
        {
            return self.parse(&response);
        }

        Err(self.no_response(&error, request.method()))
    }

    fn exchange(
        &self,
        request: Request<Vec<u8>>,
        timeout: Option<Duration>,
    ) -> std::result::Result<Response<Vec<u8>>, ureq::Error> {
        let request = self.agent.configure_request(request);
        let response = self.agent.run(request.timeout_global(timeout).build())?;

        let (head, body) = response.into_parts();
        let body = body.into_with_config().limit(MAX_RESPONSE_BYTES);
        Ok(Response::from_parts(head, body.read_to_vec()?))
    }

    fn no_response(&self, error: &ureq::Error, method: &Method) -> CommandError {
        let reason = match error {
            ureq::Error::Io(error) => error.to_string(),
            ureq::Error::Timeout(_) => "the request has timed out".into(),
            error => error.to_string(),
        };
        let may_have_arrived = match error {
            ureq::Error::Io(error) => {
                error.kind() != io::ErrorKind::ConnectionRefused && !reason.contains("certificate")
            }
            error => !matches!(error, ureq::Error::HostNotFound),
        };

        let message = format!("no response from {}: {reason}", self.base);
        let failure = CommandError::new(Status::Unreachable, message);

        if may_have_arrived && method == Method::POST {
            return failure.hint("The change may have been made. Check before you repeat it.");
        }
        if matches!(error, ureq::Error::Timeout(ureq::Timeout::Global)) {
            return failure.hint(
                "The program may be waiting for its disk or its NATS server, which \
                 `ringlog diagnose` shows. If that times out too, check the URL.",
            );
        }
        failure.hint("Check the URL. If the program is stopped, pass its directory with --dir.")
    }

    fn parse<T: DeserializeOwned>(&self, response: &Response<Vec<u8>>) -> Result<T> {
        if response.status() != StatusCode::OK {
            return Err(self.refusal(response));
        }

        serde_json::from_slice(response.body()).map_err(|error| {
            let message = format!("cannot understand the response of {}: {error}", self.base);

            CommandError::new(Status::Unreachable, message)
                .hint("Check that the URL is that of a console with this version of ringlog.")
        })
    }

    fn refusal(&self, response: &Response<Vec<u8>>) -> CommandError {
        let code = response.status();
        let problem = serde_json::from_slice::<Problem>(response.body()).ok();

        let status = match (code.as_u16(), &problem) {
            (401 | 403, _) => Status::NotAuthorized,
            // The response is from a proxy, or from another part of the program.
            (_, None) => Status::Unreachable,
            (_, Some(problem)) if problem.partial => Status::Partial,
            // The console does not answer to this host name.
            (421, _) => Status::Unreachable,
            (404, _) => Status::NotFound,
            (400 | 422, _) => Status::Usage,
            (412, _) => Status::Declined,
            (503, _) => Status::Unhealthy,
            _ => Status::Failed,
        };
        let failure = match problem {
            Some(problem) => CommandError::new(status, problem.error),
            None => CommandError::new(status, format!("{} has answered {code}", self.base)),
        };

        if code == StatusCode::UNAUTHORIZED {
            return failure.hint(match self.authorization {
                Some(_) => "The console does not accept the token.",
                None => "Set RINGLOG_TOKEN, or pass --token-file or a --url with #token=...",
            });
        }
        if code.is_redirection() {
            return failure.hint("Redirects are not followed. Pass the console's own URL.");
        }
        if status == Status::Unreachable {
            return failure.hint("Check that the URL is the console's, including its path.");
        }
        failure
    }
}

fn invalid_request(error: ureq::http::Error) -> CommandError {
    CommandError::usage(format!("cannot make the request: {error}"))
}

#[cfg(feature = "tls")]
fn tls_config() -> ureq::tls::TlsConfig {
    // rustls prefers aws-lc for its post-quantum algorithms, but that is a large C library.
    #[allow(deprecated)]
    let provider = rustls::crypto::ring::default_provider();

    ureq::tls::TlsConfig::builder()
        .unversioned_rustls_crypto_provider(provider.into())
        .root_certs(ureq::tls::RootCerts::PlatformVerifier)
        .build()
}
