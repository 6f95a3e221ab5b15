//! The console of a broker, and its clients. The page has no stream of updates, and polls instead.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use ringlog::Broker;
use ringlog::admin::Admin;
use ringlog_console::protocol::{Call, GetDeadLetters, GetDelayedKeys, GetDiagnosis, GetGroup};
use ringlog_console::protocol::{GetOverview, GetRecords, GetRetries, GetTopic};
use ringlog_console::{BearerTokens, Permission, Server, Token};
use tempfile::TempDir;

use crate::workload::wait_until;

pub(crate) struct Console {
    /// A connection that stays open for as long as the server runs.
    pub(crate) client: Client,
    _server: Server,
    _backups: TempDir,
}

impl Console {
    pub(crate) fn serve(broker: &Broker) -> Self {
        let token = Token::generate();
        let backups = TempDir::new().unwrap();
        let policy = BearerTokens::new().grant(&token, Permission::ALL);
        let server = ringlog_console::Console::new(Admin::new(broker), policy)
            .backup_directory(backups.path())
            .log_changes_with(|_| {})
            .serve(0)
            .unwrap();

        let address = server.url().trim_start_matches("http://");
        let endpoint = Endpoint {
            address: address.trim_end_matches('/').to_owned(),
            token,
            is_stopping: AtomicBool::new(false),
        };

        Self {
            client: Client::connect(Arc::new(endpoint)),
            _server: server,
            _backups: backups,
        }
    }

    /// Opens a page that polls about eight times in a round, until it is dropped.
    pub(crate) fn open_page(&self, round_duration: Duration) -> Page {
        let interval = (round_duration / 8).max(Duration::from_millis(50));
        let mut client = Client::connect(self.client.endpoint.clone());
        let (close, closed) = mpsc::channel();

        let thread = thread::spawn(move || {
            for path in ["/", "/api/session"] {
                let request = client.endpoint.get(path);
                client.exchange(&request);
            }

            poll(&mut client);
            while closed.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                poll(&mut client);
            }
        });

        Page {
            close,
            thread: Some(thread),
        }
    }

    /// Lets later calls fail with status 503, because the broker is about to close or lose power.
    pub(crate) fn expect_failures(&self) {
        self.client.endpoint.is_stopping.store(true, SeqCst);
    }
}

pub(crate) struct Page {
    close: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Page {
    fn drop(&mut self) {
        self.close.send(()).unwrap();
        self.thread.take().unwrap().join().unwrap();
    }
}

/// Makes the calls of every view, for a random group. Ends early if the broker has stopped.
fn poll(client: &mut Client) -> Option<()> {
    let skip = 0;
    let limit = 50;
    let overview = GetOverview {
        search: String::new(),
        skip,
        limit,
    };
    client.endpoint.abandon(&overview);

    let chosen = fastrand::choice(client.try_call(&overview)?.overview.groups)?;
    let topic = || chosen.topic.clone();
    let group = || chosen.name.clone();
    let partition = fastrand::u32(..2);

    client.try_call(&GetTopic {
        topic: topic(),
        skip,
        limit,
    })?;
    client.try_call(&GetGroup {
        topic: topic(),
        group: group(),
        skip,
        limit,
    })?;
    client.try_call(&GetDiagnosis {
        topic: topic(),
        group: group(),
        partition,
    })?;
    client.try_call(&GetRetries {
        topic: topic(),
        group: group(),
        partition,
        offset: 0,
        limit,
    })?;
    client.try_call(&GetDelayedKeys {
        topic: topic(),
        group: group(),
        limit,
    })?;
    client.try_call(&GetDeadLetters {
        topic: topic(),
        group: group(),
        after: None,
        limit,
    })?;

    // Retention may be removing the oldest records during this call.
    let records = GetRecords {
        topic: topic(),
        partition,
        from: fastrand::bool().then_some(0),
        limit: 10,
    };
    client.endpoint.abandon(&records);
    client.try_call(&records).map(drop)
}

/// What all clients of a server share.
struct Endpoint {
    address: String,
    token: Token,
    is_stopping: AtomicBool,
}

impl Endpoint {
    fn headers(&self) -> String {
        let address = &self.address;
        let token = self.token.as_ref();
        format!("Host: {address}\r\nAuthorization: Bearer {token}")
    }

    fn get(&self, path: &str) -> String {
        format!("GET {path} HTTP/1.1\r\n{}\r\n\r\n", self.headers())
    }

    fn request<C: Call>(&self, call: &C) -> String {
        if C::PERMISSION != Permission::Change {
            let query = serde_urlencoded::to_string(call).unwrap();
            return self.get(&format!("/api/{}?{query}", C::NAME));
        }

        let body = serde_json::to_string(call).unwrap();
        format!(
            "POST /api/{} HTTP/1.1\r\n{}\r\nIdempotency-Key: {:032x}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            C::NAME,
            self.headers(),
            fastrand::u128(..),
            body.len(),
        )
    }

    /// Starts a call, and disconnects before or during either its request or its response.
    fn abandon(&self, call: &impl Call) {
        let request = self.request(call).into_bytes();
        let mut stream = TcpStream::connect(&self.address).unwrap();

        match fastrand::u32(..4) {
            0 => {}
            1 => stream.write_all(&request[..request.len() / 2]).unwrap(),
            2 => stream.write_all(&request).unwrap(),
            _ => {
                // Closing a socket that has unread data resets the connection.
                stream.write_all(&request).unwrap();
                stream.read_exact(&mut [0]).unwrap();
            }
        }
    }
}

/// A connection that is kept alive between requests.
pub(crate) struct Client {
    endpoint: Arc<Endpoint>,
    stream: BufReader<TcpStream>,
}

impl Client {
    fn connect(endpoint: Arc<Endpoint>) -> Self {
        let stream = BufReader::new(TcpStream::connect(&endpoint.address).unwrap());
        Self { endpoint, stream }
    }

    pub(crate) fn call<C: Call>(&mut self, call: &C) -> C::Output {
        self.try_call(call).expect("the broker has stopped")
    }

    /// Returns `None` if the call has failed because the broker is stopping.
    fn try_call<C: Call>(&mut self, call: &C) -> Option<C::Output> {
        let request = self.endpoint.request(call);
        let body = self.exchange(&request)?;

        Some(serde_json::from_str(&body).unwrap())
    }

    fn exchange(&mut self, request: &str) -> Option<String> {
        // On a busy machine, the abandoned calls can use all threads of a route.
        let mut response = (0, String::new());
        wait_until("the console accepts a call", || {
            response = self.send(request);
            response.0 != 503 || !response.1.contains("have not returned yet")
        });

        match response {
            (200, body) => Some(body),
            (503, _) if self.endpoint.is_stopping.load(SeqCst) => None,
            (status, body) => panic!("status {status} with {body} for {request}"),
        }
    }

    /// Returns the status and the body of the response.
    fn send(&mut self, request: &str) -> (u16, String) {
        self.stream.get_mut().write_all(request.as_bytes()).unwrap();

        let mut lines = self.stream.by_ref().lines().map(Result::unwrap);
        let status_line = lines.next().expect("the console has disconnected");
        let status = status_line.split(' ').nth(1).unwrap().parse().unwrap();

        let mut body = Vec::new();
        for header in lines.take_while(|line| !line.is_empty()) {
            if let Some(length) = header.strip_prefix("content-length: ") {
                body = vec![0; length.parse().unwrap()];
            }
        }
        self.stream.read_exact(&mut body).unwrap();

        (status, String::from_utf8(body).unwrap())
    }
}
