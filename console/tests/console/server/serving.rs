//! Mounting a console in a router, and serving it on its own.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::TcpStream;

use axum::Router;
use axum::extract::State;
use axum::routing::get;
use ringlog::TopicConfig;
use ringlog_console::Server;
use tower::ServiceExt;

use super::fixture::{Call, Fixture, Gate, WATCHDOG};

#[tokio::test]
async fn mounted_console_works_with_and_without_a_trailing_slash() {
    let fixture = Fixture::new();
    let app = |path| {
        let app = Router::new().route("/hello", get(async |State(name): State<&'static str>| name));
        app.merge(fixture.console().router(path)).with_state("app")
    };

    for (router, path) in [
        (app("/console"), "/console"),
        (app("/console/"), "/console"),
        (
            Router::new().nest("/{tenant}", app("/console")),
            "/acme/console",
        ),
        (Router::new().nest_service("/console", app("/")), "/console"),
    ] {
        let redirect = Call::get(path).send(&router).await;
        assert_eq!(redirect.status, 307);
        assert_eq!(redirect.headers["location"], "./console/");

        let page = Call::get(&format!("{path}/")).send(&router).await;
        assert_eq!(page.headers["content-type"], "text/html; charset=utf-8");

        let topic = Call::get(&format!("{path}/api/topic?topic=jobs"));
        assert_eq!(topic.send(&router).await.json()["summary"]["published"], 2);
        assert_eq!(
            Call::get(&format!("{path}/nothing"))
                .send(&router)
                .await
                .status,
            404
        );
    }

    // The console's checks and headers do not apply to the program's own routes.
    let request = axum::http::Request::get("/hello")
        .body(String::new())
        .unwrap();
    let response = app("/console").oneshot(request).await.unwrap();
    assert_eq!(response.status(), 200);
    assert!(!response.headers().contains_key("content-security-policy"));
}

fn address(server: &Server) -> &str {
    server
        .url()
        .strip_prefix("http://")
        .unwrap()
        .strip_suffix('/')
        .unwrap()
}

pub(super) fn start_request(server: &Server, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address(server)).unwrap();
    stream.set_read_timeout(Some(WATCHDOG)).unwrap();

    let head = format!(
        "GET {path} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n\
         user: ada\r\npermissions: [\"view\", \"read_data\"]\r\n\r\n",
        address(server)
    );
    stream.write_all(head.as_bytes()).unwrap();
    stream
}

fn status(server: &Server, path: &str) -> String {
    let response = io::read_to_string(start_request(server, path)).unwrap();

    response.split(' ').nth(1).unwrap().into()
}

#[test]
fn program_without_a_runtime_serves_a_console_that_does_not_keep_its_broker() {
    let fixture = Fixture::new();
    let server = fixture.console().serve(0).unwrap();
    assert!(server.url().starts_with("http://127.0.0.1:"));

    assert_eq!(status(&server, "/"), "200");
    assert_eq!(status(&server, "/api/overview"), "200");

    drop(fixture);
    assert_eq!(status(&server, "/api/overview"), "503");
}

#[tokio::test]
async fn async_code_can_start_a_server_and_drop_it_during_a_hung_call() {
    let fixture = Fixture::new();
    let gate = Gate::default();
    let formatter = gate.clone();
    let config = TopicConfig::<u8>::new().format_with(move |_| formatter.pass());
    fixture
        .broker
        .create_topic("hung", config)
        .unwrap()
        .publish(0)
        .unwrap();

    let server = fixture.console().serve(0).unwrap();
    let (_, port) = address(&server).split_once(':').unwrap();
    let error = fixture.console().serve(port.parse().unwrap()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::AddrInUse);

    let mut stream = start_request(&server, "/api/records?topic=hung&partition=0");
    gate.wait_for_arrivals(1).await;

    drop(server);
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
    gate.open();
}

#[tokio::test]
async fn connections_without_a_token_displace_only_each_other() {
    const KEPT: usize = 32;

    let fixture = Fixture::new();
    let gate = Gate::default();
    let formatter = gate.clone();
    let config = TopicConfig::<u8>::new().format_with(move |_| formatter.pass());
    let slow = fixture.broker.create_topic("slow", config).unwrap();
    slow.publish(0).unwrap();

    let server = fixture.console().serve(0).unwrap();
    let running = start_request(&server, "/api/records?topic=slow&partition=0");
    gate.wait_for_arrivals(1).await;

    // The strangers send nothing, half a request, or a whole one that is refused.
    let whole = "GET /api/overview HTTP/1.1\r\nhost: localhost\r\n\r\n";
    let mut open = VecDeque::new();
    for request in ["", &whole[..20], whole].iter().cycle().take(1024) {
        let mut stream = TcpStream::connect(address(&server)).unwrap();
        stream.set_read_timeout(Some(WATCHDOG)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        open.push_back(stream);

        if open.len() > KEPT {
            assert_closed(open.pop_front().unwrap());
        }
    }

    assert_eq!(status(&server, "/api/overview"), "200");

    gate.open();
    let response = io::read_to_string(running).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[test]
fn idle_connections_with_a_token_are_bounded_too() {
    const KEPT: usize = 64;

    let fixture = Fixture::new();
    let server = fixture.console().serve(0).unwrap();
    let request = "GET /api/session HTTP/1.1\r\nhost: localhost\r\n\
                   user: ada\r\npermissions: [\"view\"]\r\n\r\n";

    let mut open = VecDeque::new();
    for _ in 0..=KEPT {
        let mut stream = TcpStream::connect(address(&server)).unwrap();
        stream.set_read_timeout(Some(WATCHDOG)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();

        let mut status = [0; 12];
        stream.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        open.push_back(stream);
    }
    assert_closed(open.pop_front().unwrap());
}

#[track_caller]
fn assert_closed(stream: TcpStream) {
    // A socket that is closed with unread data resets its connection.
    if let Err(error) = io::read_to_string(stream) {
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}
