//! A headless browser, and ways to wait for a page and to use it.
//!
//! A test names an element by a CSS selector and a part of its visible text or of its label.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use axum::http::Method;
use fantoccini::actions::{InputSource, KeyAction, KeyActions};
use fantoccini::elements::Element;
use fantoccini::key::Key;
use fantoccini::wd::WebDriverCompatibleCommand;
use fantoccini::{Client, ClientBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use serde_json::{Value, json};
use tempfile::TempDir;
use url::Url;

/// Only a failing test waits this long.
const PATIENCE: Duration = Duration::from_secs(90);

/// Takes a selector and a text, and returns the first element that matches both, or `null`.
const FIND: &str = "
    const [selector, text] = arguments;
    const matches = (element) => `${element.innerText} ${element.ariaLabel}`.includes(text);
    return [...document.querySelectorAll(selector)].find(matches) ?? null;";

/// Repeats `check` until it returns a value, and returns `None` if that takes too long.
async fn poll<T>(mut check: impl AsyncFnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + PATIENCE;

    while Instant::now() < deadline {
        if let Some(value) = check().await {
            return Some(value);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    None
}

pub(crate) async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let result = poll(async || condition().then_some(())).await;

    assert!(result.is_some(), "timed out waiting until {description}");
}

/// A `chromedriver` process. Dropping it also ends its browser.
struct Driver {
    process: Child,
    port: u16,
    profile: TempDir,
}

impl Driver {
    fn start() -> Self {
        // chromedriver chooses a port that is free for IPv6, and exits if it is in use for IPv4.
        let driver = (0..10).find_map(|_| Self::try_start());

        driver.expect("chromedriver has exited")
    }

    fn try_start() -> Option<Self> {
        let profile = TempDir::new().unwrap();
        let program = env::var_os("CHROMEDRIVER").unwrap_or("chromedriver".into());
        let mut process = Command::new(program)
            .arg("--port=0")
            // A process that is killed does not remove its own temporary files.
            .env("TMPDIR", profile.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("failed to start chromedriver; install it, or set CHROMEDRIVER");

        let mut output = BufReader::new(process.stdout.take().unwrap());
        let port = output.by_ref().lines().find_map(|line| {
            let line = line.unwrap();
            let (_, port) = line.split_once("started successfully on port ")?;
            port.trim_end_matches('.').parse().ok()
        });

        let Some(port) = port else {
            process.wait().unwrap();
            return None;
        };

        // The process must not block on a full pipe.
        thread::spawn(move || io::copy(&mut output, &mut io::sink()));

        Some(Self {
            process,
            port,
            profile,
        })
    }

    fn chromium_options(&self) -> Value {
        let profile = format!("--user-data-dir={}", self.profile.path().display());
        let mut arguments = vec![
            "--headless",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-dev-shm-usage",
            "--disable-gpu",
            "--hide-scrollbars",
            "--no-first-run",
            "--no-proxy-server",
            "--window-size=1280,1000",
            &profile,
        ];

        // Chromium refuses to use its sandbox as root.
        if is_owned_by_root(self.profile.path()) {
            arguments.push("--no-sandbox");
        }

        let mut options = json!({ "args": arguments });
        if let Ok(program) = env::var("CHROMIUM") {
            options["binary"] = program.into();
        }
        options
    }

    /// Asks the process to close its browser, and waits for the answer.
    fn shut_down(&self) -> io::Result<()> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.set_read_timeout(Some(PATIENCE))?;

        stream.write_all(b"GET /shutdown HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        stream.read_exact(&mut [0])
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = self.shut_down();
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[cfg(unix)]
fn is_owned_by_root(path: &Path) -> bool {
    std::os::unix::fs::MetadataExt::uid(&path.metadata().unwrap()) == 0
}

#[cfg(not(unix))]
fn is_owned_by_root(_: &Path) -> bool {
    false
}

/// A command of chromedriver that the WebDriver standard lacks.
#[derive(Debug)]
struct Extension {
    path: &'static str,
    body: Value,
}

impl WebDriverCompatibleCommand for Extension {
    fn endpoint(&self, base: &Url, session: Option<&str>) -> Result<Url, url::ParseError> {
        base.join(&format!("session/{}/{}", session.unwrap(), self.path))
    }

    fn method_and_body(&self, _: &Url) -> (Method, Option<String>) {
        (Method::POST, Some(self.body.to_string()))
    }
}

pub(crate) struct Browser {
    pub(crate) client: Client,
    _driver: Driver,
}

impl Browser {
    /// Starts a browser with a new profile, and opens a page.
    pub(crate) async fn open(url: &str) -> Self {
        let driver = Driver::start();
        let capabilities = [
            ("goog:chromeOptions".into(), driver.chromium_options()),
            ("goog:loggingPrefs".into(), json!({ "browser": "SEVERE" })),
        ];

        let client = ClientBuilder::new(HttpConnector::new())
            .capabilities(capabilities.into_iter().collect())
            .connect(&format!("http://127.0.0.1:{}", driver.port))
            .await
            .expect("failed to start Chromium; install it, or set CHROMIUM");

        let browser = Self {
            client,
            _driver: driver,
        };

        // A new window need not be the active one, and `:focus` matches nothing in any other.
        let focused = json!({ "enabled": true });
        browser
            .devtools("Emulation.setFocusEmulationEnabled", focused)
            .await;

        browser.go_to(url).await;
        browser
    }

    pub(crate) async fn go_to(&self, url: &str) {
        self.client.goto(url).await.unwrap();
    }

    /// Returns the value of a JavaScript expression, after awaiting it if it is a promise.
    pub(crate) async fn evaluate(&self, expression: &str) -> Value {
        let script = format!("return ({expression});");

        self.client.execute(&script, Vec::new()).await.unwrap()
    }

    pub(crate) async fn count(&self, selector: &str) -> u64 {
        let expression = format!("document.querySelectorAll({}).length", json!(selector));

        self.evaluate(&expression).await.as_u64().unwrap()
    }

    pub(crate) async fn find(&self, selector: &str, text: &str) -> Option<Element> {
        let arguments = vec![selector.into(), text.into()];
        let found = self.client.execute(FIND, arguments).await.ok()?;

        let id = found.as_object()?.values().next()?.as_str()?.to_owned();
        Some(Element::from_element_id(self.client.clone(), id.into()))
    }

    /// Waits for `check` to return a value. A failure shows what the page had instead.
    async fn wait<T>(&self, description: &str, check: impl AsyncFnMut() -> Option<T>) -> T {
        if let Some(value) = poll(check).await {
            return value;
        }

        let text = self.evaluate("document.body.innerText").await;
        let errors = self.take_errors().await;
        panic!(
            "timed out waiting for {description}\n{}\n{errors:#?}",
            text.as_str().unwrap()
        );
    }

    pub(crate) async fn wait_for(&self, selector: &str, text: &str) -> Element {
        let description = format!("`{selector}` with {text:?}");

        self.wait(&description, async || self.find(selector, text).await)
            .await
    }

    /// Waits until a JavaScript expression is `true`.
    pub(crate) async fn wait_for_script(&self, expression: &str) {
        let check = async || (self.evaluate(expression).await == true).then_some(());

        self.wait(expression, check).await;
    }

    pub(crate) async fn wait_for_count(&self, selector: &str, count: u64) {
        let check = async || (self.count(selector).await == count).then_some(());

        self.wait(&format!("{count} of `{selector}`"), check).await;
    }

    /// Waits until one of the figures at the top of a view has a value.
    pub(crate) async fn wait_for_figure(&self, label: &str, value: u64) {
        let figure = json!(format!("{label}\n{value}"));
        let figures = "[...document.querySelectorAll('.figures > div')]";

        self.wait_for_script(&format!("{figures}.some((f) => f.innerText === {figure})"))
            .await;
    }

    /// Waits until an element exists and is not covered, and clicks it.
    pub(crate) async fn click(&self, selector: &str, text: &str) {
        let click = async || {
            let element = self.find(selector, text).await?;

            // WebDriver would scroll it only to the edge, where the header can cover it.
            let center = "arguments[0].scrollIntoView({ block: 'center' })";
            self.client
                .execute(center, vec![json!(element)])
                .await
                .ok()?;
            element.click().await.ok()
        };

        self.wait(&format!("a click on `{selector}` with {text:?}"), click)
            .await;
    }

    /// Confirms the dialog, and waits for the report of its change.
    pub(crate) async fn confirm(&self, report: &str) {
        self.click("dialog[open] [type=submit]:not([aria-disabled])", "")
            .await;
        self.wait_for("#notice", report).await;

        // The report covers a corner of the page until it is dismissed or its time is over.
        self.evaluate("document.querySelector('#notice button')?.click()")
            .await;
    }

    /// Presses keys, which go to the element that has the focus.
    pub(crate) async fn press(&self, keys: &str) {
        let mut actions = KeyActions::new("keyboard".into());
        for value in keys.chars() {
            actions = actions.then(KeyAction::Down { value });
            actions = actions.then(KeyAction::Up { value });
        }

        self.client.perform_actions(actions).await.unwrap();
    }

    /// Waits for an element, and presses the Tab key until it has the focus.
    pub(crate) async fn tab_to(&self, selector: &str, text: &str) {
        let target = self.wait_for(selector, text).await;

        for _ in 0..100 {
            let focused = self.client.active_element().await.unwrap();
            if focused.element_id() == target.element_id() {
                return;
            }
            self.press(&Key::Tab).await;
        }
        panic!("the Tab key does not reach `{selector}` with {text:?}");
    }

    /// Returns the errors in the browser's console since the last call. They include uncaught
    /// exceptions, failed requests and violations of the content security policy.
    pub(crate) async fn take_errors(&self) -> Vec<String> {
        let command = Extension {
            path: "se/log",
            body: json!({ "type": "browser" }),
        };
        let entries = self.client.issue_cmd(command).await.unwrap();

        let entries = entries.as_array().unwrap().iter();
        entries.map(|entry| entry["message"].to_string()).collect()
    }

    pub(crate) async fn assert_no_errors(&self) {
        assert_eq!(self.take_errors().await, Vec::<String>::new());
    }

    /// Calls a method of the Chrome DevTools Protocol.
    pub(crate) async fn devtools(&self, method: &str, parameters: Value) {
        let command = Extension {
            path: "goog/cdp/execute",
            body: json!({ "cmd": method, "params": parameters }),
        };

        self.client.issue_cmd(command).await.unwrap();
    }

    pub(crate) async fn resize(&self, width: u64, height: u64) {
        let metrics =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });

        self.devtools("Emulation.setDeviceMetricsOverride", metrics)
            .await;
    }
}
