//! A headless Chromium controlled through `WebDriver`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use cid::multibase::Base;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{World, cannot_run, free_port, http_client, wait_until};

/// Ends a command that hangs. It replaces the driver's 30 seconds for a script, which an
/// accessibility audit exceeds on a loaded machine.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(5);

/// The window width and colour scheme used to render a page.
#[derive(Debug, Clone, Copy)]
pub struct Viewport {
    pub name: &'static str,
    pub width: u32,
    pub is_dark: bool,
}

/// Desktop in light mode, desktop in dark mode, and a phone.
pub const VIEWPORTS: [Viewport; 3] = [
    Viewport { name: "light", width: 1280, is_dark: false },
    Viewport { name: "dark", width: 1280, is_dark: true },
    Viewport { name: "phone", width: 360, is_dark: false },
];

/// The text of a page, which is printed if the test fails.
struct ShownOnPanic(String);

impl Drop for ShownOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the page shows:\n{}", self.0);
        }
    }
}

/// A browser session with a single window.
pub struct Chromium {
    driver: Child,
    session: String,
    runtime: Runtime,
    client: reqwest::Client,
}

impl Drop for Chromium {
    fn drop(&mut self) {
        // Deleting the session closes the browser. The driver may have exited already.
        drop(self.runtime.block_on(self.client.delete(&self.session).send()));
        drop(self.driver.kill());
        drop(self.driver.wait());
    }
}

impl Chromium {
    /// Starts the browser.
    pub fn start(world: &World) -> Self {
        // With port 0, the driver takes a port that is free for IPv6, and exits if another test
        // has it for IPv4.
        let port = free_port();
        let mut command = world.command("chromedriver");
        // The browser decodes file names according to the locale.
        command.arg(format!("--port={port}")).env("LC_ALL", "C.UTF-8");
        command.stdout(Stdio::piped()).stderr(Stdio::null());

        let mut driver = match command.spawn() {
            Ok(driver) => driver,
            Err(error) => {
                cannot_run(&format!("chromedriver: {error} (Debian: chromium-driver)"));
            }
        };
        let output = BufReader::new(driver.stdout.take().unwrap());
        let mut lines = output.lines().map_while(Result::ok);
        let mut last_line = String::new();
        while !last_line.contains("started successfully") {
            last_line = lines.next().unwrap_or_else(|| panic!("chromedriver exited: {last_line}"));
        }

        let client = http_client();
        let runtime = Runtime::new().unwrap();
        let at = format!("http://127.0.0.1:{port}/session");
        let mut browser = Self { driver, session: at, runtime, client };
        let options = json!({
            "args": ["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"],
        });

        // Load eagerly: pages subscribe to the event stream, so their connections never close.
        let wanted = json!({
            "goog:chromeOptions": options, "pageLoadStrategy": "eager",
            "timeouts": { "script": COMMAND_TIMEOUT.as_secs() * 1000 },
        });
        let made =
            browser.call(Method::POST, "", &json!({ "capabilities": { "alwaysMatch": wanted } }));
        let id = made["sessionId"].as_str().unwrap();
        browser.session = format!("{}/{id}", browser.session);
        browser
    }

    fn call(&self, method: Method, path: &str, body: &Value) -> Value {
        let request = self.client.request(method, format!("{}{path}", self.session));
        let request = request.timeout(COMMAND_TIMEOUT).body(body.to_string());
        let answer = self.runtime.block_on(async { request.send().await.unwrap().text().await });
        let answer: Value = serde_json::from_str(&answer.unwrap()).unwrap();
        let value = answer["value"].clone();
        assert!(value["error"].is_null(), "{path} {body:.200}: {value:#}");
        value
    }

    fn post(&self, path: &str, body: &Value) -> Value {
        self.call(Method::POST, path, body)
    }

    /// Runs a command of Chrome's debugging protocol (CDP).
    pub fn devtools(&self, command: &str, parameters: &Value) -> Value {
        self.post("/goog/cdp/execute", &json!({ "cmd": command, "params": parameters }))
    }

    pub fn set_viewport(&self, viewport: Viewport) {
        let phone = viewport.width < 700;
        let size = json!({
            "width": viewport.width, "height": 800, "deviceScaleFactor": 1, "mobile": phone,
        });
        self.devtools("Emulation.setDeviceMetricsOverride", &size);
        let scheme = if viewport.is_dark { "dark" } else { "light" };
        let scheme = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.devtools("Emulation.setEmulatedMedia", &scheme);
    }

    pub fn open(&self, url: &str) {
        self.post("/url", &json!({ "url": url }));
    }

    /// Runs `script` and returns its result. An asynchronous script needs [`Self::run_async`] and
    /// completes by calling its last argument.
    pub fn run(&self, script: &str) -> Value {
        self.post("/execute/sync", &json!({ "script": script, "args": [] }))
    }

    pub fn run_async(&self, script: &str) -> Value {
        self.post("/execute/async", &json!({ "script": script, "args": [] }))
    }

    /// Returns the `WebDriver` path of the first element that matches `css`.
    fn find(&self, css: &str) -> String {
        let found = self.post("/element", &json!({ "using": "css selector", "value": css }));
        let id = found.as_object().and_then(|found| found.values().next()).unwrap();
        format!("/element/{}", id.as_str().unwrap())
    }

    pub fn click(&self, css: &str) {
        self.post(&format!("{}/click", self.find(css)), &json!({}));
    }

    /// Types `text` into a field. For a file input, `text` is a path.
    pub fn write(&self, css: &str, text: &str) {
        self.post(&format!("{}/value", self.find(css)), &json!({ "text": text }));
    }

    /// Replaces the text of a field.
    pub fn fill(&self, css: &str, text: &str) {
        self.post(&format!("{}/clear", self.find(css)), &json!({}));
        self.write(css, text);
    }

    /// Drops a file or folder just inside the bottom right corner of an element.
    pub fn drop_in_corner(&self, css: &str, path: &Path) {
        let corner = self.run(&format!(
            "const box = document.querySelector({css:?}).getBoundingClientRect();
             return [box.right - 6, box.bottom - 6]"
        ));
        let data = json!({ "items": [], "files": [path], "dragOperationsMask": 1 });
        for kind in ["dragEnter", "dragOver", "drop"] {
            let event = json!({ "type": kind, "x": corner[0], "y": corner[1], "data": data });
            self.devtools("Input.dispatchDragEvent", &event);
        }
    }

    pub fn save_downloads_in(&self, dir: &Path) {
        self.devtools(
            "Browser.setDownloadBehavior",
            &json!({ "behavior": "allow", "downloadPath": dir }),
        );
    }

    /// Presses `keys` in order on the focused element.
    pub fn press(&self, keys: &[&str]) {
        let each = keys.iter().flat_map(|key| {
            [json!({ "type": "keyDown", "value": key }), json!({ "type": "keyUp", "value": key })]
        });
        let keys = json!({ "type": "key", "id": "keys", "actions": each.collect::<Vec<_>>() });
        self.post("/actions", &json!({ "actions": [keys] }));
    }

    pub fn text(&self) -> String {
        self.run("return document.body.innerText").as_str().unwrap().to_owned()
    }

    /// Returns the visible text of the first element that matches `css`, or nothing without one.
    pub fn text_of(&self, css: &str) -> String {
        let text = self.run(&format!("return document.querySelector({css:?})?.innerText ?? ''"));
        text.as_str().unwrap().to_owned()
    }

    /// Waits until the page contains `text`.
    pub fn wait_for(&self, text: &str) {
        let mut shown = ShownOnPanic(String::new());
        wait_until(text, || {
            shown.0 = self.text();
            shown.0.contains(text)
        });
    }

    /// Saves a full-page screenshot in `target/tmp/screenshots` for manual inspection, in the long
    /// run or if `CAIRN_SCREENSHOTS` is set.
    pub fn screenshot(&self, name: &str) {
        if !super::is_long_run() && std::env::var_os("CAIRN_SCREENSHOTS").is_none() {
            return;
        }

        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("screenshots");
        fs::create_dir_all(&dir).unwrap();
        let root = "document.documentElement";
        let size = self.run(&format!("return [{root}.clientWidth, {root}.scrollHeight]"));
        let clip = json!({ "x": 0, "y": 0, "width": size[0], "height": size[1], "scale": 1 });
        let whole = json!({ "format": "png", "captureBeyondViewport": true, "clip": clip });
        let shot = self.devtools("Page.captureScreenshot", &whole);
        let png = Base::Base64Pad.decode(shot["data"].as_str().unwrap()).unwrap();
        fs::write(dir.join(format!("{name}.png")), png).unwrap();
    }
}
