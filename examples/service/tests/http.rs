//! Starts the service's binary and drives it with HTTP requests and signals.

#![cfg(unix)]

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// Ends a test that would otherwise hang. No passing test waits for it.
const WATCHDOG: Duration = Duration::from_secs(60);

const TOKEN: &str = "the-token-of-the-tests";

/// The console's routes for the group that delivers the events.
const GROUP: &str = "/console/api/group?topic=events&group=webhooks";
const RETRIES: &str = "/console/api/retries?topic=events&group=webhooks";
const DEAD_LETTERS: &str = "/console/api/dead-letters?topic=events&group=webhooks";

/// Kills the process when it is dropped, so that a failed test does not leave it running.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

struct Service {
    process: KillOnDrop,
    address: String,
    token: String,
    stdout: Receiver<String>,
    stderr: Receiver<String>,
}

#[derive(Debug)]
struct Response {
    status: u16,
    body: String,
}

struct Exit {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

impl Service {
    fn start(directory: &Path) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_service"));
        command.arg("--directory").arg(directory);

        Self::spawn(command.env("RINGLOG_TOKEN", TOKEN))
    }

    /// Starts the demonstration, with all of its files in `directory`, and follows its link.
    fn start_demo(directory: &Path) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_service"));
        command.arg("--demo").env_remove("RINGLOG_TOKEN");
        let mut service = Self::spawn(command.current_dir(directory).env("TMPDIR", directory));

        let line = service.stdout.recv_timeout(WATCHDOG).unwrap();
        let link = format!(
            "The console is at http://{}/console/#token=",
            service.address
        );
        service.token = line.strip_prefix(&link).expect(&line).to_owned();
        service
    }

    fn spawn(command: &mut Command) -> Self {
        command
            .args(["--port", "0", "--timeout", &WATCHDOG.as_secs().to_string()])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut process = KillOnDrop(command.spawn().unwrap());
        let stdout = lines(process.0.stdout.take().unwrap());
        let stderr = lines(process.0.stderr.take().unwrap());
        let first = stdout
            .recv_timeout(WATCHDOG)
            .expect("the service did not print its address");
        let address = first
            .strip_prefix("Listening on http://")
            .expect(&first)
            .to_owned();
        Self {
            process,
            address,
            token: TOKEN.into(),
            stdout,
            stderr,
        }
    }

    /// Sends a request on a plain socket, so that proxy settings have no effect.
    fn send(&self, method: &str, path: &str, body: &str) -> io::Result<String> {
        static REQUESTS: AtomicU64 = AtomicU64::new(0);

        let mut socket = TcpStream::connect(&self.address)?;
        socket.set_read_timeout(Some(WATCHDOG))?;
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n\
             authorization: Bearer {}\r\nidempotency-key: {}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            self.address,
            self.token,
            REQUESTS.fetch_add(1, Ordering::Relaxed),
            body.len()
        );
        socket.write_all(request.as_bytes())?;
        io::read_to_string(socket)
    }

    fn request(&self, method: &str, path: &str, body: &str) -> Response {
        let text = self.send(method, path, body).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").expect(&text);
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Response {
            status,
            body: body.to_owned(),
        }
    }

    fn get(&self, path: &str) -> Response {
        let response = self.request("GET", path, "");
        assert_eq!(response.status, 200, "{response:?}");
        response
    }

    /// Changes the group that delivers the events, and returns the result.
    fn change(&self, call: &str, mut parameters: Value) -> Value {
        parameters["topic"] = "events".into();
        parameters["group"] = "webhooks".into();

        let path = format!("/console/api/{call}");
        let response = self.request("POST", &path, &parameters.to_string());
        assert_eq!(response.status, 200, "{response:?}");
        response.json()
    }

    fn retry_now(&self, offset: u64) -> bool {
        let position = json!({ "partition": 0, "offset": offset });

        self.change("retry-now", json!({ "position": position })) == true
    }

    fn redrive(&self, dead_letter: &Value) -> bool {
        self.change("redrive", json!({ "ids": [dead_letter["id"]] }))["accepted"] == 1
    }

    /// Sends an event whose data is `number`.
    fn accept(&self, endpoint: &Endpoint, customer: &str, number: u64) {
        let event = json!({ "customer": customer, "url": endpoint.url, "data": number });
        let response = self.request("POST", "/events", &event.to_string());

        assert_eq!(response.status, 202, "{response:?}");
    }

    /// Requests `path` until its response satisfies `condition`.
    fn wait_for(&self, path: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let start = Instant::now();

        loop {
            let value = self.get(path).json();
            if condition(&value) {
                return value;
            }
            assert!(start.elapsed() < WATCHDOG, "{path} is still {value:#}");
        }
    }

    fn signal(&self, name: &str) {
        let kill = format!("kill -s {name} {}", self.process.0.id());
        assert!(
            Command::new("sh")
                .args(["-c", &kill])
                .status()
                .unwrap()
                .success()
        );
    }

    fn wait_for_exit(mut self) -> Exit {
        let (stdout, stderr) = (remaining_lines(&self.stdout), remaining_lines(&self.stderr));
        Exit {
            code: self.process.0.wait().unwrap().code(),
            stdout,
            stderr,
        }
    }
}

impl Response {
    fn json(&self) -> Value {
        serde_json::from_str(&self.body).expect(&self.body)
    }
}

/// Reads a pipe on another thread, so that the service never blocks on it.
fn lines(pipe: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    let mut lines = BufReader::new(pipe).lines().map_while(Result::ok);
    thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
    receiver
}

fn remaining_lines(lines: &Receiver<String>) -> String {
    let mut text = String::new();
    loop {
        match lines.recv_timeout(WATCHDOG) {
            Ok(line) => text.extend([&line, "\n"]),
            Err(RecvTimeoutError::Disconnected) => return text,
            Err(RecvTimeoutError::Timeout) => panic!("the service did not exit:\n{text}"),
        }
    }
}

/// The endpoint of all customers. The test answers each call itself.
struct Endpoint {
    url: String,
    calls: Receiver<Call>,
}

struct Call {
    socket: TcpStream,
    data: u64,
    attempt: u32,
}

impl Endpoint {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/hook", listener.local_addr().unwrap());

        let (sender, calls) = mpsc::channel();
        thread::spawn(move || {
            let mut calls = listener
                .incoming()
                .filter_map(|socket| Call::read(socket.ok()?));
            calls.try_for_each(|call| sender.send(call))
        });
        Self { url, calls }
    }

    fn next(&self) -> Call {
        self.calls.recv_timeout(WATCHDOG).expect("there is no call")
    }

    /// Returns the next call with this data. Only the retries of `failing` may precede it.
    fn next_besides(&self, failing: u64, data: u64) -> Call {
        loop {
            let call = self.next();
            if call.data == data {
                return call;
            }

            assert_eq!(call.data, failing);
            call.answer(503);
        }
    }
}

impl Call {
    /// Returns `None` if the service has closed the connection without a whole request.
    fn read(socket: TcpStream) -> Option<Self> {
        let mut reader = BufReader::new(&socket);
        let lines = reader.by_ref().lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let header = |name| head.iter().find_map(|line| line.strip_prefix(name));

        let mut body = vec![0; header("content-length: ")?.parse().unwrap()];
        reader.read_exact(&mut body).ok()?;

        Some(Self {
            data: serde_json::from_slice(&body).unwrap(),
            attempt: header("webhook-attempt: ")?.parse().unwrap(),
            socket,
        })
    }

    fn answer(mut self, status: u16) {
        let response =
            format!("HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: 0\r\n\r\n");

        self.socket.write_all(response.as_bytes()).unwrap();
    }
}

#[test]
fn outage_of_one_customer_delays_no_other_and_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let endpoint = Endpoint::start();
    let service = Service::start(directory.path());

    service.accept(&endpoint, "ada", 0);
    service.accept(&endpoint, "ada", 1);
    service.accept(&endpoint, "bob", 2);
    endpoint.next_besides(0, 2).answer(200);

    // After these attempts, the next one is due long after any close has timed out.
    for attempt in 1..8 {
        let retries = service.get(RETRIES).json();
        if retries[0]["failed_attempts"].as_u64() < Some(attempt) {
            service.retry_now(0);
            endpoint.next_besides(0, 0).answer(503);
        }
        service.wait_for(RETRIES, |retries| {
            let has_failed = retries[0]["failed_attempts"].as_u64() >= Some(attempt);
            has_failed && !retries[0]["retry_at"].is_null()
        });
    }

    let metrics = service.get("/metrics").body;
    assert!(
        metrics
            .lines()
            .any(|line| line.starts_with("ringlog_delayed_keys{") && line.ends_with(" 1"))
    );

    service.signal("TERM");
    let exit = service.wait_for_exit();
    assert_eq!(exit.code, Some(0), "{}", exit.stderr);
    assert!(
        exit.stdout.contains("closed with 2 unacknowledged records"),
        "{}",
        exit.stdout
    );

    let service = Service::start(directory.path());
    let retries = service.get(RETRIES).json();
    assert_eq!(
        (&retries[0]["key"], &retries[0]["failed_attempts"]),
        (&json!("ada"), &json!(7))
    );
    assert_eq!(
        retries[0]["error"],
        "the endpoint answered 503 Service Unavailable"
    );

    assert!(!service.retry_now(1));
    assert!(service.retry_now(0));
    for expected in [(0, 8), (1, 1)] {
        let call = endpoint.next();
        assert_eq!((call.data, call.attempt), expected);
        call.answer(200);
    }
}

#[test]
fn accepted_events_survive_a_kill_and_fifty_are_delivered_at_once() {
    let directory = tempfile::tempdir().unwrap();
    let endpoint = Endpoint::start();

    let service = Service::start(directory.path());
    for number in 0..60 {
        service.accept(&endpoint, &format!("customer {number}"), number);
    }

    // No call is answered, so the other ten events must wait.
    let unanswered = Vec::from_iter((0..50).map(|_| endpoint.next()));
    assert_eq!(
        service.get(GROUP).json()["group"]["summary"]["in_flight"],
        50
    );
    drop(service);
    drop(unanswered);

    let _service = Service::start(directory.path());
    let mut delivered = Vec::new();
    for _ in 0..60 {
        let call = endpoint.next();
        delivered.push(call.data);
        call.answer(200);
    }

    delivered.sort_unstable();
    assert_eq!(delivered, Vec::from_iter(0..60));
}

#[test]
fn refused_event_is_listed_and_can_be_redriven() {
    let directory = tempfile::tempdir().unwrap();
    let endpoint = Endpoint::start();
    let service = Service::start(directory.path());

    for number in 0..2 {
        service.accept(&endpoint, "eve", number);
        endpoint.next().answer(410);
    }
    let listed = service.wait_for(DEAD_LETTERS, |listed| !listed[1].is_null());
    assert_eq!(listed[0]["error"], "the endpoint answered 410 Gone");

    let id = listed[0]["id"].as_str().unwrap();
    let rest = service.get(&format!("{DEAD_LETTERS}&after={id}")).json();
    assert_eq!(rest, json!([listed[1]]));

    assert!(service.redrive(&listed[0]));
    let call = endpoint.next();
    assert_eq!(call.data, 0);
    call.answer(200);

    service.wait_for(DEAD_LETTERS, |listed| *listed == rest);
    assert!(!service.redrive(&listed[0]));
}

#[test]
fn start_that_fails_ends_with_a_plain_message() {
    let directory = tempfile::tempdir().unwrap();
    let [used, unused, file] = ["used", "unused", "file"].map(|name| directory.path().join(name));
    std::fs::write(&file, "").unwrap();

    let running = Service::start(&used);
    let (_, used_port) = running.address.split_once(':').unwrap();

    for (directory, port, expected) in [
        (&unused, used_port, "`--port 0` uses any free port"),
        (&used, "0", "`--directory` chooses another"),
        (&file, "0", "`--directory` chooses another"),
        (&unused, "0", "Broken pipe"),
    ] {
        // Writing to this fails as for a closed pipe, so a service that does start exits too.
        let (stdout, _peer) = UnixStream::pair().unwrap();
        stdout.shutdown(Shutdown::Write).unwrap();

        let mut command = Command::new(env!("CARGO_BIN_EXE_service"));
        command.args(["--port", port, "--directory"]).arg(directory);
        let output = command.stdout(OwnedFd::from(stdout)).output().unwrap();

        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains(expected), "{stderr}");
    }
}

#[test]
fn invalid_events_are_not_published() {
    let directory = tempfile::tempdir().unwrap();
    let service = Service::start(directory.path());

    for (customer, url) in [
        ("", "http://127.0.0.1/"),
        ("ada", "http://192.0.2.1/"),
        ("ada", "http://127.0.0.1@192.0.2.1/"),
        ("ada", "127.0.0.1"),
    ] {
        let event = json!({ "customer": customer, "url": url, "data": 0 });
        assert_eq!(
            service
                .request("POST", "/events", &event.to_string())
                .status,
            422
        );
    }

    let topic = service.get("/console/api/topic?topic=events").json();
    assert_eq!(topic["summary"]["published"], 0);
}

#[test]
fn shutdown_refuses_new_events_and_finishes_the_current_call() {
    let directory = tempfile::tempdir().unwrap();
    let endpoint = Endpoint::start();
    let service = Service::start(directory.path());

    service.accept(&endpoint, "ada", 0);
    let call = endpoint.next();
    service.signal("INT");
    service.wait_for("/console/api/overview", |page| {
        page["overview"]["state"] == "draining"
    });

    let event = json!({ "customer": "bob", "url": endpoint.url, "data": 1 });
    assert_eq!(
        service
            .request("POST", "/events", &event.to_string())
            .status,
        503
    );

    call.answer(200);
    let exit = service.wait_for_exit();
    assert_eq!(exit.code, Some(0), "{}", exit.stderr);
    assert!(
        exit.stdout.contains("events/webhooks: 1 acked"),
        "{}",
        exit.stdout
    );
}

#[test]
fn console_needs_the_configured_token_and_logs_changes_without_it() {
    let directory = tempfile::tempdir().unwrap();
    let mut service = Service::start(directory.path());
    service.change("set-paused", json!({ "paused": true }));

    service.token = "another-token-of-the-tests".into();
    assert_eq!(service.request("GET", DEAD_LETTERS, "").status, 401);

    service.signal("TERM");
    let exit = service.wait_for_exit();
    let change = r#"ringlog-console: caller="operator" call=set-paused"#;
    assert_eq!(exit.stderr.matches(change).count(), 1, "{}", exit.stderr);
    assert!(!exit.stdout.contains(TOKEN) && !exit.stderr.contains(TOKEN));
}

#[test]
fn audit_log_has_each_event_without_its_data() {
    let directory = tempfile::tempdir().unwrap();
    let endpoint = Endpoint::start();
    let service = Service::start(directory.path());
    service.accept(&endpoint, "ada", 7);

    let path = "/console/api/records?topic=audit-log&partition=0";
    let page = service.wait_for(path, |page| !page["records"][0].is_null());
    let entry = json!({ "event": 0, "customer": "ada", "url": endpoint.url });
    assert_eq!(
        page["records"][0]["payload"],
        json!({ "format": "json", "value": entry })
    );
}

#[test]
fn demonstration_has_two_failures_that_can_be_repaired_each_time() {
    let directory = tempfile::tempdir().unwrap();

    for _ in 0..2 {
        let service = Service::start_demo(directory.path());

        let retries = service.wait_for(RETRIES, |retries| !retries[0]["error"].is_null());
        assert_eq!(retries[0]["key"], "globex");
        let error = retries[0]["error"].as_str().unwrap();
        assert!(
            error.contains("503 Service Unavailable: the database"),
            "{error}"
        );

        let dead_letters = service.wait_for(DEAD_LETTERS, |listed| !listed[0].is_null());
        let first = &dead_letters[0];
        assert_eq!(first["key"], "initech");

        for customer in ["globex", "initech"] {
            let response = service.request("POST", &format!("/demo/{customer}/repair"), "");
            assert_eq!(response.status, 200);
        }

        service.retry_now(retries[0]["position"]["offset"].as_u64().unwrap());
        service.wait_for(RETRIES, |retries| retries[0].is_null());
        assert!(service.redrive(first));
        service.wait_for(DEAD_LETTERS, |listed| listed[0]["id"] != first["id"]);

        // Each run has a new token, so the two backups have different names.
        let backup = json!({ "name": service.token }).to_string();
        let response = service.request("POST", "/console/api/backup", &backup);
        assert_eq!(response.status, 200, "{response:?}");
    }
}
