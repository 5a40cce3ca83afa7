//! W3C WebDriver client that controls headless Chromium through chromedriver.

use crate::support::{http, require_program, wait_until};
use base64::prelude::{BASE64_STANDARD, Engine};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// A browser session. Dropping it kills the driver and the browser.
pub struct Browser {
    driver: Child,
    addr: SocketAddr,
    /// The path of the session's endpoints.
    session: String,
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Kill the process group, which includes the browser's processes.
        if let Some(group) = Pid::from_raw(self.driver.id().cast_signed()) {
            let _ = kill_process_group(group, Signal::KILL);
        }
        let _ = self.driver.wait();
    }
}

impl Browser {
    /// Starts a browser with the given window size in pixels.
    pub async fn start(width: u32, height: u32) -> Self {
        require_program("chromedriver");
        let mut driver = Command::new("chromedriver")
            .arg("--port=0")
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .unwrap();
        let port = BufReader::new(driver.stdout.take().unwrap())
            .lines()
            .map_while(Result::ok)
            .find_map(|line| announced_port(&line))
            .expect("chromedriver should print its port");

        let mut browser = Self {
            driver,
            addr: ([127, 0, 0, 1], port).into(),
            session: String::new(),
        };

        let options = json!({
            "args": [
                "--headless=new",
                "--no-sandbox",
                "--disable-gpu",
                "--disable-dev-shm-usage",
                "--disable-background-networking",
                format!("--window-size={width},{height}"),
            ],
        });
        let capabilities = json!({
            "capabilities": {
                "alwaysMatch": {
                    "browserName": "chrome",
                    "goog:chromeOptions": options,
                    "goog:loggingPrefs": {"browser": "ALL"},
                },
            },
        });
        let session = browser.call("POST", "/session", capabilities).await;
        browser.session = format!("/session/{}", session["sessionId"].as_str().unwrap());
        browser
    }

    /// Sends a WebDriver command and returns its value. Only a `POST` sends `body`.
    async fn call(&self, method: &str, path: &str, body: Value) -> Value {
        let request = http::request(method, path, (method == "POST").then_some(&body));
        request.send(self.addr).await.expect_json(200)["value"].take()
    }

    /// Sends a `POST` command to an endpoint of the session.
    async fn post(&self, endpoint: &str, body: Value) -> Value {
        let path = format!("{}/{endpoint}", self.session);
        self.call("POST", &path, body).await
    }

    /// Navigates to `url`.
    pub async fn open(&self, url: &str) {
        self.post("url", json!({"url": url})).await;
    }

    /// Opens `url` in a new tab, to which all further commands go.
    pub async fn open_tab(&self, url: &str) {
        let tab = self.post("window/new", json!({"type": "tab"})).await;
        self.post("window", json!({"handle": tab["handle"]})).await;
        self.open(url).await;
    }

    /// Makes the page's confirmations return `answer`. The last one's text is in `window.question`.
    pub async fn answer_questions(&self, answer: bool) {
        let confirm = format!("(question) => {{ window.question = question; return {answer}; }}");
        self.eval(&format!("window.question = ''; window.confirm = {confirm}"))
            .await;
    }

    /// Runs `body` as a JavaScript function in the current document and returns its result.
    pub async fn eval(&self, body: &str) -> Value {
        self.post("execute/sync", json!({"script": body, "args": []}))
            .await
    }

    /// Sends a Chrome DevTools Protocol command and returns its result.
    pub async fn devtools(&self, command: &str, params: Value) -> Value {
        let body = json!({"cmd": command, "params": params});
        self.post("goog/cdp/execute", body).await
    }

    /// Polls until the JavaScript expression is truthy.
    pub async fn wait_until(&self, description: &str, expression: &str) {
        let script = format!("return Boolean({expression})");
        wait_until(description, async || {
            if self.eval(&script).await == true {
                return Ok(());
            }

            let text = self.eval("return document.body.innerText").await;
            Err(format!(
                "the dashboard shows:\n{}",
                text.as_str().unwrap_or_default()
            ))
        })
        .await;
    }

    /// Polls until the text of the first element that matches `css` matches the JavaScript regular
    /// expression.
    pub async fn wait_for_text(&self, css: &str, pattern: &str) {
        let text = format!("document.querySelector({})?.innerText ?? ''", json!(css));
        let matches = format!("new RegExp({}).test({text})", json!(pattern));
        self.wait_until(&format!("/{pattern}/ in {css}"), &matches)
            .await;
    }

    /// Returns the endpoint of the first element that matches `css`.
    async fn element(&self, css: &str) -> String {
        let query = json!({"using": "css selector", "value": css});
        let response = self.post("element", query).await;

        // The response is an object whose only value is the element's id.
        let id = response.as_object().unwrap().values().next().unwrap();
        format!("element/{}", id.as_str().unwrap())
    }

    /// Clicks the first element that matches `css`.
    pub async fn click(&self, css: &str) {
        let element = self.element(css).await;
        self.post(&format!("{element}/click"), json!({})).await;
    }

    /// Clears the input field and types `text` into it.
    pub async fn type_text(&self, css: &str, text: &str) {
        let element = self.element(css).await;
        self.post(&format!("{element}/clear"), json!({})).await;
        self.post(&format!("{element}/value"), json!({"text": text}))
            .await;
    }

    /// Presses and releases a key on the focused element.
    pub async fn press(&self, key: &str) {
        let keys = json!([{"type": "keyDown", "value": key}, {"type": "keyUp", "value": key}]);
        let actions = json!({"actions": [{"type": "key", "id": "keyboard", "actions": keys}]});
        self.post("actions", actions).await;
    }

    /// Saves a screenshot under Cargo's temporary target directory.
    pub async fn screenshot(&self, name: &str) {
        let path = format!("{}/screenshot", self.session);
        let encoded = self.call("GET", &path, Value::Null).await;
        let image = BASE64_STANDARD.decode(encoded.as_str().unwrap()).unwrap();

        let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("screenshots");
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join(format!("{name}.png")), image).unwrap();
    }

    /// Returns the console errors and warnings since the last call, except those that contain
    /// `ignored`.
    pub async fn console_errors(&self, ignored: Option<&str>) -> Vec<String> {
        let log = self.post("se/log", json!({"type": "browser"})).await;

        let mut errors = Vec::new();
        for entry in log.as_array().unwrap() {
            let message = entry["message"].as_str().unwrap_or_default();
            let is_error = entry["level"] == "SEVERE" || entry["level"] == "WARNING";
            let is_ignored = ignored.is_some_and(|ignored| message.contains(ignored));
            if is_error && !is_ignored {
                errors.push(message.to_owned());
            }
        }
        errors
    }
}

/// Returns the port if this line of chromedriver's output announces it.
fn announced_port(line: &str) -> Option<u16> {
    let port = line.split("successfully on port ").nth(1)?;
    port.trim_end_matches('.').parse().ok()
}
