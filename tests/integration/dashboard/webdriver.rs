//! W3C WebDriver client that controls headless Chromium through chromedriver.

use crate::support::{http, require_program, wait_until};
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
        let mut command = Command::new("chromedriver");
        let command = command
            .arg("--port=0")
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .process_group(0);
        let mut driver = command.spawn().unwrap();
        let lines = BufReader::new(driver.stdout.take().unwrap()).lines();
        let port = lines
            .map_while(Result::ok)
            .find_map(|line| {
                line.split("successfully on port ")
                    .nth(1)?
                    .trim_end_matches('.')
                    .parse::<u16>()
                    .ok()
            })
            .expect("chromedriver should print its port");
        let mut browser = Self {
            driver,
            addr: ([127, 0, 0, 1], port).into(),
            session: String::new(),
        };
        let options = json!({
            "args": ["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--disable-background-networking",
                     format!("--window-size={width},{height}")],
        });
        let capabilities = json!({"capabilities": {"alwaysMatch": {
            "browserName": "chrome", "goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"},
        }}});
        let session = browser.call("POST", "/session", capabilities).await;
        browser.session = format!("/session/{}", session["sessionId"].as_str().unwrap());
        browser
    }

    async fn call(&self, method: &str, path: &str, body: Value) -> Value {
        let request = http::request(method, path, (method == "POST").then_some(&body));
        request.send(self.addr).await.expect_json(200)["value"].take()
    }

    pub async fn open(&self, url: &str) {
        self.call(
            "POST",
            &format!("{}/url", self.session),
            json!({"url": url}),
        )
        .await;
    }

    /// Runs `body` as a JavaScript function in the current document and returns its result.
    pub async fn eval(&self, body: &str) -> Value {
        self.call(
            "POST",
            &format!("{}/execute/sync", self.session),
            json!({"script": body, "args": []}),
        )
        .await
    }

    /// Sends a Chrome DevTools Protocol command and returns its result.
    pub async fn devtools(&self, command: &str, params: Value) -> Value {
        let body = json!({"cmd": command, "params": params});
        self.call("POST", &format!("{}/goog/cdp/execute", self.session), body)
            .await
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

    async fn element(&self, css: &str) -> String {
        let response = self
            .call(
                "POST",
                &format!("{}/element", self.session),
                json!({"using": "css selector", "value": css}),
            )
            .await;
        let id = response
            .as_object()
            .unwrap()
            .values()
            .next()
            .unwrap()
            .as_str()
            .unwrap();
        format!("{}/element/{id}", self.session)
    }

    pub async fn click(&self, css: &str) {
        let element = self.element(css).await;
        self.call("POST", &format!("{element}/click"), json!({}))
            .await;
    }

    /// Clears the input field and types `text` into it.
    pub async fn type_text(&self, css: &str, text: &str) {
        let element = self.element(css).await;
        self.call("POST", &format!("{element}/clear"), json!({}))
            .await;
        self.call("POST", &format!("{element}/value"), json!({"text": text}))
            .await;
    }

    /// Presses and releases a key on the focused element.
    pub async fn press(&self, key: &str) {
        let keys = json!([{"type": "keyDown", "value": key}, {"type": "keyUp", "value": key}]);
        let actions = json!({"actions": [{"type": "key", "id": "keyboard", "actions": keys}]});
        self.call("POST", &format!("{}/actions", self.session), actions)
            .await;
    }

    /// Saves a screenshot under Cargo's temporary target directory.
    pub async fn screenshot(&self, name: &str) {
        use base64::Engine;
        let image = self
            .call("GET", &format!("{}/screenshot", self.session), Value::Null)
            .await;
        let image = base64::engine::general_purpose::STANDARD
            .decode(image.as_str().unwrap())
            .unwrap();
        let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("screenshots");
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join(format!("{name}.png")), image).unwrap();
    }

    /// Returns the console errors and warnings since the last call, except those that contain
    /// `ignored`.
    pub async fn console_errors(&self, ignored: Option<&str>) -> Vec<String> {
        let log = self
            .call(
                "POST",
                &format!("{}/se/log", self.session),
                json!({"type": "browser"}),
            )
            .await;
        let severe = log
            .as_array()
            .unwrap()
            .iter()
            .filter(|line| line["level"] == "SEVERE" || line["level"] == "WARNING");
        let lines = severe.map(|line| line["message"].as_str().unwrap_or_default().to_owned());
        lines
            .filter(|line| ignored.is_none_or(|ignored| !line.contains(ignored)))
            .collect()
    }
}
