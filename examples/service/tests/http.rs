//! Starts the service's binary and drives it with HTTP requests and signals.

#![cfg(unix)]

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// Ends a test that would otherwise hang. No passing test waits for it.
const WATCHDOG: Duration = Duration::from_secs(60);
/// The capacity of the service's topics.
const CAPACITY: u64 = 16;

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
    stdout: Receiver<String>,
    stderr: Receiver<String>,
}

#[derive(Debug)]
struct Response {
    status: u16,
    head: String,
    body: String,
}

struct Exit {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

impl Service {
    fn start() -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_service"));
        command
            .arg("0")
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
            stdout,
            stderr,
        }
    }

    /// Sends a request on a plain socket, so that proxy settings have no effect.
    fn send(&self, method: &str, path: &str, body: &str) -> io::Result<String> {
        let mut socket = TcpStream::connect(&self.address)?;
        socket.set_read_timeout(Some(WATCHDOG))?;
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            self.address,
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
            head: head.to_owned(),
            body: body.to_owned(),
        }
    }

    fn get(&self, path: &str) -> Response {
        let response = self.request("GET", path, "");
        assert_eq!(response.status, 200, "{response:?}");
        response
    }

    fn order(&self, card: &str) -> Response {
        let order = json!({ "customer": "ada", "cents": 2500, "card": card });
        self.request("POST", "/orders", &order.to_string())
    }

    fn accept_order(&self, card: &str, offset: u64) {
        let response = self.order(card);
        assert_eq!(response.status, 202, "{response:?}");
        assert_eq!(response.json(), json!({ "partition": 0, "offset": offset }));
    }

    fn control(&self, group: &str, action: &str) {
        assert_eq!(
            self.request("POST", &format!("/groups/{group}/{action}"), "")
                .status,
            204
        );
    }

    /// Requests the stats until they satisfy `condition`.
    fn wait_for_stats(&self, condition: impl Fn(&Value) -> bool) -> Value {
        let start = Instant::now();
        loop {
            let stats = self.get("/stats").json();
            if condition(&stats) {
                return stats;
            }
            assert!(
                start.elapsed() < WATCHDOG,
                "the condition is still false for {stats:#}"
            );
        }
    }

    /// Waits until all three groups have committed `count` records.
    fn wait_until_committed(&self, count: u64) -> Value {
        let committed =
            |stats: &Value, name| group(stats, name)["partitions"][0]["committed"] == count;
        self.wait_for_stats(|stats| {
            ["billing", "enrichment", "view"]
                .into_iter()
                .all(|name| committed(stats, name))
        })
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

impl Exit {
    /// Checks the report that ends the output. The order of the groups does not matter.
    fn assert_report(&self, summary: &str, groups: [&str; 3]) {
        let report = self
            .stdout
            .split_once(&format!("\n{summary}\n"))
            .expect(&self.stdout)
            .1;
        let mut lines: Vec<_> = report.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines, groups);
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

fn group<'a>(stats: &'a Value, name: &str) -> &'a Value {
    let topics = stats["topics"].as_array().unwrap();
    let mut groups = topics
        .iter()
        .flat_map(|topic| topic["groups"].as_array().unwrap());
    groups.find(|group| group["name"] == name).expect(name)
}

/// Returns the value of the only sample of a metric that has the given label.
fn sample(scrape: &str, metric: &str, label: &str) -> f64 {
    let prefix = format!("{metric}{{");
    let samples = scrape
        .lines()
        .filter(|line| line.starts_with(&prefix) && line.contains(label));
    let [line] = samples.collect::<Vec<_>>()[..] else {
        panic!("expected one sample of {metric} with {label} in:\n{scrape}");
    };
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[test]
fn orders_are_billed_enriched_and_reported() {
    let service = Service::start();
    assert_eq!(service.request("GET", "/orders/0", "").status, 404);
    service.accept_order("valid", 0);
    service.accept_order("flaky", 1);
    service.accept_order("declined", 2);

    let stats = service.wait_until_committed(3);
    let billing = &group(&stats, "billing")["counters"];
    assert_eq!(
        [
            &billing["acked"],
            &billing["retried"],
            &billing["dead_lettered"]
        ],
        [2, 1, 1]
    );
    let order = json!({ "customer": "ada", "cents": 2500, "card": "flaky" });
    let enriched = json!({ "offset": 1, "order": order, "loyalty_points": 25 });
    assert_eq!(service.get("/orders/1").json(), enriched);
    let dead_letters = service.get("/groups/billing/dead-letters").body;
    assert_eq!(dead_letters.lines().count(), 1, "{dead_letters}");
    assert!(
        dead_letters.contains("the card was declined"),
        "{dead_letters}"
    );

    let scrape = service.get("/metrics");
    assert!(
        scrape
            .head
            .contains("content-type: text/plain; version=0.0.4"),
        "{scrape:?}"
    );
    for (metric, label, expected) in [
        ("ringlog_published_total", r#"topic="orders""#, 3.0),
        ("ringlog_acked_total", r#"group="billing""#, 2.0),
        ("ringlog_retried_total", r#"group="billing""#, 1.0),
        ("ringlog_dead_lettered_total", r#"group="billing""#, 1.0),
        ("ringlog_acked_total", r#"group="view""#, 3.0),
    ] {
        assert_eq!(
            sample(&scrape.body, metric, label),
            expected,
            "{metric} with {label}"
        );
    }

    service.signal("TERM");
    let exit = service.wait_for_exit();
    exit.assert_report(
        "closed with 0 unacknowledged records",
        [
            "enriched/view: 3 acked",
            "orders/billing: 2 acked, 1 dead-lettered",
            "orders/enrichment: 3 acked",
        ],
    );
    assert_eq!(exit.code, Some(0));
    assert!(
        exit.stderr.contains("the card was declined"),
        "{}",
        exit.stderr
    );
}

#[test]
fn invalid_orders_are_not_published() {
    let service = Service::start();
    for (body, status, message) in [
        ("{", 400, "JSON"),
        (r#"{"customer":"ada"}"#, 422, "missing field `cents`"),
        (
            r#"{"customer":"ada","cents":1,"crad":"flaky"}"#,
            422,
            "unknown field `crad`",
        ),
        (
            r#"{"customer":"ada","cents":0}"#,
            422,
            "`cents` must be positive",
        ),
        (
            r#"{"customer":"","cents":1}"#,
            422,
            "`customer` must not be empty",
        ),
    ] {
        let response = service.request("POST", "/orders", body);
        assert!(
            response.status == status && response.body.contains(message),
            "{response:?}"
        );
    }
    service.accept_order("valid", 0);
}

#[test]
fn full_topic_returns_503_until_billing_resumes() {
    let service = Service::start();
    service.control("billing", "pause");
    (0..CAPACITY).for_each(|offset| service.accept_order("valid", offset));
    service.wait_for_stats(|stats| group(stats, "enrichment")["lag"] == 0);

    let response = service.order("valid");
    assert_eq!(response.status, 503, "{response:?}");
    assert!(response.head.contains("retry-after: 1"), "{response:?}");
    assert!(
        response.body.contains("because of group `billing`"),
        "{response:?}"
    );
    let scrape = service.get("/metrics").body;
    assert_eq!(
        sample(&scrape, "ringlog_lag_records", r#"group="billing""#),
        CAPACITY as f64
    );

    service.control("billing", "resume");
    service.wait_until_committed(CAPACITY);
    service.accept_order("valid", CAPACITY);
}

/// Returns a service that has received SIGINT, and whose two paused groups have a full backlog.
fn interrupt_with_backlog() -> Service {
    let service = Service::start();
    service.control("billing", "pause");
    service.control("enrichment", "pause");
    service.accept_order("flaky", 0);
    (1..CAPACITY).for_each(|offset| service.accept_order("valid", offset));
    service.signal("INT");
    service.wait_for_stats(|stats| stats["state"] == "draining");
    service
}

#[test]
fn sigint_rejects_new_orders_and_drains_the_backlog() {
    let service = interrupt_with_backlog();
    let response = service.order("valid");
    assert_eq!(
        (response.status, &*response.body),
        (503, "the service is shutting down\n")
    );

    service.control("billing", "resume");
    // The service can finish its backlog and exit before it responds to this request.
    _ = service.send("POST", "/groups/enrichment/resume", "");
    let exit = service.wait_for_exit();
    exit.assert_report(
        "closed with 0 unacknowledged records",
        [
            "enriched/view: 16 acked",
            "orders/billing: 16 acked",
            "orders/enrichment: 16 acked",
        ],
    );
    assert_eq!(exit.code, Some(0));
}

#[test]
fn second_sigint_reports_the_backlog_and_fails() {
    let service = interrupt_with_backlog();
    service.signal("INT");
    let exit = service.wait_for_exit();
    exit.assert_report(
        "closed with 32 unacknowledged records",
        [
            "enriched/view: 0 acked",
            "orders/billing: 0 acked, 16 unacked",
            "orders/enrichment: 0 acked, 16 unacked",
        ],
    );
    assert_eq!(exit.code, Some(1));
}
