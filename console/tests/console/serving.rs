//! Serving a console on its own.

use std::io::{Read, Write};
use std::net::TcpStream;

use ringlog::Broker;
use ringlog::admin::Admin;
use ringlog_console::{BearerTokens, Console, Permission, Server};

const TOKEN: &str = "0123456789abcdef";

fn serve(broker: &Broker) -> Server {
    let policy = BearerTokens::new().grant(TOKEN, Permission::ALL);

    Console::new(Admin::new(broker), policy).serve(0).unwrap()
}

fn get(server: &Server, path: &str) -> String {
    let address = server
        .url()
        .trim_start_matches("http://")
        .trim_end_matches('/');
    let mut stream = TcpStream::connect(address).unwrap();
    let head = format!("Host: {address}\r\nAuthorization: Bearer {TOKEN}\r\nConnection: close");
    write!(stream, "GET {path} HTTP/1.1\r\n{head}\r\n\r\n").unwrap();

    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn a_program_without_a_runtime_serves_the_page_and_the_api() {
    let broker = Broker::new();
    let server = serve(&broker);

    for path in ["/", "/api/session", "/api/overview?limit=1"] {
        let response = get(&server, path);
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
}
