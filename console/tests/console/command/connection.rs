//! Tokens, URLs and failures of HTTP. [`Run::exits`] checks that no output has a token.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::{fs, thread};

use serde_json::{Value, json};

use super::support::*;

#[test]
fn token_comes_from_a_file_then_a_link_then_the_environment() {
    let shop = Program::shop();
    let url = shop.url();
    let with_wrong_variable = |line: &str| {
        let mut command = shop.command(line);
        command.env("RINGLOG_TOKEN", "wrong-secret");
        command
    };

    let refused = with_wrong_variable("topics").exits(NOT_AUTHORIZED);
    refused.notes("does not accept the token");

    let link = format!("diagnose --url {url}#token={TOKEN}");
    let printed = with_wrong_variable(&link).exits(UNHEALTHY);
    printed.prints(&format!("Try: ringlog --url {url} groups orders mail"));

    fs::write(shop.root.path().join("file"), format!("{TOKEN}\n")).unwrap();
    let line = format!("topics --token-file file --url {url}#token=wrong-secret");
    with_wrong_variable(&line).succeeds();

    let mut without = ringlog(&format!("topics --url {url}"));
    without.exits(NOT_AUTHORIZED).notes("Set RINGLOG_TOKEN");
}

#[test]
fn missing_permission_is_not_authorized() {
    let shop = Program::shop();

    for line in ["tail orders", "pause orders mail --yes"] {
        let mut command = shop.command(line);
        command.env("RINGLOG_TOKEN", VIEW_TOKEN);
        command.exits(NOT_AUTHORIZED);
    }
}

#[test]
fn malformed_or_misplaced_link_is_not_printed() {
    for (line, status) in [
        ("topics --url localhost#token=secret", USAGE),
        ("topics --url http://user:secret@localhost/", USAGE),
        ("topics --url http://localhost/?token=secret", USAGE),
        ("topics --url http://localhost/ --token-file secret", USAGE),
        ("topics --dir http://localhost/?token=secret", NOT_FOUND),
        ("topics --dir http://localhost/#token=secret", USAGE),
        ("http://localhost/#token=secret topics", USAGE),
    ] {
        ringlog(line).exits(status);
    }
}

#[cfg(not(feature = "tls"))]
#[test]
fn https_needs_the_tls_feature() {
    let printed = ringlog("topics --url https://localhost/").exits(USAGE);

    printed.notes("--features tls");
}

#[test]
fn loopback_does_not_use_a_proxy() {
    let program = Program::in_memory();

    let mut command = program.command("topics");
    command.env_remove("NO_PROXY").env_remove("no_proxy");
    command.env("ALL_PROXY", "http://127.0.0.1:1").succeeds();
}

#[test]
fn closed_port_and_silent_server_are_unreachable() {
    let mut closed = ringlog("topics --url http://127.0.0.1:1/");
    closed.exits(UNREACHABLE).notes("--dir");

    let (_listener, url) = listen();
    let mut silent = ringlog(&format!("topics --timeout 50ms --url {url}"));
    silent.exits(UNREACHABLE).notes("timed out");
}

fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());

    (listener, url)
}

/// Accepts a connection, and returns it with the head of its request.
fn receive(listener: &TcpListener) -> (TcpStream, String) {
    let mut reader = BufReader::new(listener.accept().unwrap().0);

    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(reader.read_line(&mut head).unwrap(), 0);
    }

    let len = header(&head, "content-length").map_or(0, |len| len.parse().unwrap());
    reader.read_exact(&mut vec![0; len]).unwrap();
    (reader.into_inner(), head)
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = head.lines().filter_map(|line| line.split_once(": "));

    Some(fields.find(|field| field.0.eq_ignore_ascii_case(name))?.1)
}

fn respond(mut stream: TcpStream, status: &str, body: &str) {
    let len = body.len();
    let head = format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {len}");

    write!(stream, "{head}\r\n\r\n{body}").unwrap();
}

#[test]
fn change_is_repeated_once_with_the_same_key_after_a_lost_response() {
    for (is_answered, status) in [(true, 0), (false, UNREACHABLE)] {
        let (listener, url) = listen();
        let server = thread::spawn(move || {
            let (_, first) = receive(&listener);
            let (stream, second) = receive(&listener);

            if is_answered {
                respond(stream, "200 OK", r#"{"path": "/copy"}"#);
            }
            [first, second]
        });

        let printed = ringlog(&format!("backup copy --yes --url {url}")).exits(status);
        assert_eq!(printed.stderr.contains("may have been made"), !is_answered);

        let heads = server.join().unwrap();
        let [first, second] = heads.each_ref().map(|it| header(it, "idempotency-key"));
        assert!(first.is_some() && first == second, "{heads:?}");
    }
}

/// Serves a remote topic with 1,000 records and its group, until it has answered a request for
/// `route` with `output`. Returns its URL, and a thread that returns the head of that request.
fn serve_remote_topic(route: &str, output: Value) -> (String, thread::JoinHandle<String>) {
    let program = Program::in_memory();
    let topic = program.topic("t", config());
    topic.group("g", ringlog::GroupConfig::earliest()).unwrap();

    let admin = ringlog::admin::Admin::new(&program.broker);
    let group = json!({ "group": admin.group("t", "g").unwrap(), "total_partitions": 1 });
    let mut topic = json!(admin.topic("t").unwrap());
    topic["summary"]["backend"] = "jetstream".into();
    topic["partitions"][0]["end"] = 1000.into();

    let last = format!("/api/{route}");
    let (listener, url) = listen();
    let server = thread::spawn(move || {
        loop {
            let (stream, head) = receive(&listener);
            if head.contains(&last) {
                respond(stream, "200 OK", &output.to_string());
                return head;
            }

            let is_topic = head.contains("/api/topic");
            let body = if is_topic { &topic } else { &group };
            respond(stream, "200 OK", &body.to_string());
        }
    });
    (url, server)
}

#[test]
fn pause_of_a_remote_group_says_that_other_processes_continue() {
    let (url, server) = serve_remote_topic("set-paused", Value::Null);

    let printed = ringlog(&format!("pause t g --yes --url {url}")).succeeds();
    printed.notes("only this process");
    server.join().unwrap();
}

#[test]
fn change_that_has_failed_midway_has_the_status_of_a_partial_one() {
    let (listener, url) = listen();
    let server = thread::spawn(move || {
        let (stream, _) = receive(&listener);
        let problem = r#"{"error": "it has failed midway", "partial": true}"#;
        respond(stream, "503 Service Unavailable", problem);
    });

    let printed = ringlog(&format!("backup copy --yes --url {url}")).exits(PARTIAL);
    printed.notes("failed midway");
    server.join().unwrap();
}

#[test]
fn payloads_are_requested_in_small_pages() {
    let no_records = json!({ "retained": { "start": 0, "end": 0 }, "records": [], "next": 1000 });
    let cases = [
        ("tail t --from earliest", "records", no_records),
        ("dead-letters t g --limit all", "dead-letters", json!([])),
        ("redrive t g --all --yes", "dead-letters", json!([])),
    ];

    for (command, route, output) in cases {
        let (url, server) = serve_remote_topic(route, output);
        ringlog(&format!("{command} --url {url}")).succeeds();

        let head = server.join().unwrap();
        assert!(head.contains("limit=100 "), "{command}: {head}");
    }
}

#[test]
fn diagnosis_of_one_topic_continues_if_its_server_is_unavailable() {
    let program = Program::in_memory();
    let topic = program.topic("t", config());
    topic.group("g", ringlog::GroupConfig::earliest()).unwrap();
    let overview = ringlog::admin::Admin::new(&program.broker)
        .overview()
        .unwrap();
    let page = json!({
        "overview": overview,
        "total_topics": 1,
        "total_groups": 1,
        "stalled_groups": 0,
        "groups_needing_attention": 0,
    });

    let (listener, url) = listen();
    let server = thread::spawn(move || {
        let problem = r#"{"error": "the NATS server is unavailable"}"#;
        respond(receive(&listener).0, "503 Service Unavailable", problem);
        respond(receive(&listener).0, "200 OK", &page.to_string());
    });

    let printed = ringlog(&format!("diagnose t --url {url}")).succeeds();
    printed.prints("Examined 1 group");
    server.join().unwrap();
}

#[test]
fn unexpected_responses_are_explained_and_redirects_are_not_followed() {
    let program = Program::in_memory();
    let location = format!("302 Found\r\nLocation: {}api/overview", program.url());

    for (code, body, status, note) in [
        (&*location, "", UNREACHABLE, "Redirects are not followed"),
        ("404 Not Found", "<html>", UNREACHABLE, "its path"),
        ("200 OK", "<html>", UNREACHABLE, "cannot understand"),
        ("500 Oops", r#"{"error":"\u001b[2J"}"#, 1, r"\u001b[2J"),
    ] {
        let (listener, url) = listen();

        thread::scope(|scope| {
            scope.spawn(|| respond(receive(&listener).0, code, body));

            let printed = ringlog(&format!("topics --url {url}")).exits(status);
            printed.notes(note);
        });
    }
}

#[test]
fn link_in_place_of_a_name_is_neither_printed_nor_sent() {
    let shop = Program::shop();
    let link = format!("{}#token={TOKEN}", shop.url());

    for command in ["backup", "backup --yes", "redrive orders billing --key"] {
        let printed = shop.command(&format!("{command} {link}")).exits(USAGE);
        printed.notes("--url");
    }
}

#[test]
fn timeout_of_a_connected_request_suggests_diagnose() {
    let (_listener, url) = listen();

    let mut command = ringlog(&format!("dead-letters t g --timeout 50ms --url {url}"));
    command.exits(UNREACHABLE).notes("`ringlog diagnose`");
}
