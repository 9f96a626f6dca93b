//! A mount that serves HTTP, and a client for its API and dashboard.

use reqwest::header::{CONTENT_TYPE, HeaderMap, SET_COOKIE};
use reqwest::{Method, redirect};
use serde_json::Value;
use tokio::runtime::Runtime;

use super::{Mount, Volume, http_client};

/// A mount with its HTTP server enabled.
pub struct HttpMount<'w> {
    pub mount: Mount<'w>,
    pub url: String,
    pub viewer: String,
    pub runtime: Runtime,
    pub client: reqwest::Client,
}

/// A fully buffered HTTP response.
pub struct HttpResponse {
    pub status: u16,
    pub head: HeaderMap,
    pub body: String,
}

impl HttpResponse {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e}: {}", self.body))
    }

    /// Asserts that the response is a problem document with this status and code, and has a hint.
    pub fn is(&self, status: u16, code: &str) {
        let said = self.json();
        assert_eq!((self.status, &said["code"]), (status, &code.into()), "{said}");
        assert_eq!(self.head[CONTENT_TYPE], "application/problem+json");
        assert_eq!(said["status"], status);
        assert!(said["hint"].as_str().is_some_and(|hint| !hint.is_empty()), "{said}");
    }
}

pub fn token(volume: &Volume<'_>, name: &str, role: &str) -> String {
    let made = volume.cairn(&["--json", "token", "create", name, "--role", role]).ok().json();
    made["token"].as_str().unwrap().to_owned()
}

impl<'w> HttpMount<'w> {
    pub fn new(volume: &Volume<'w>) -> Self {
        Self::of(volume, volume.mount_with(&["--http", "127.0.0.1:0"]))
    }

    /// Creates a client for a mount that serves HTTP already.
    pub fn of(volume: &Volume<'w>, mount: Mount<'w>) -> Self {
        let opened = volume.cairn(&["open"]).ok().stdout;
        let (url, _) = opened.split_once("/sign-in").unwrap();
        drop(http_client());

        let client = reqwest::Client::builder().no_proxy().redirect(redirect::Policy::none());
        Self {
            mount,
            url: url.to_owned(),
            viewer: token(volume, "viewer", "viewer"),
            runtime: Runtime::new().unwrap(),
            client: client.build().unwrap(),
        }
    }

    pub fn ask(
        &self,
        method: Method,
        path: &str,
        head: &[(&str, &str)],
        body: &str,
    ) -> HttpResponse {
        self.runtime.block_on(async {
            let mut request = self.client.request(method, format!("{}{path}", self.url));
            for (name, value) in head {
                request = request.header(*name, *value);
            }
            let answer = request.body(body.to_owned()).send().await.unwrap();
            let status = answer.status().as_u16();
            let head = answer.headers().clone();
            HttpResponse { status, head, body: answer.text().await.unwrap() }
        })
    }

    /// Signs in with `token` and returns the session cookie.
    pub fn sign_in(&self, token: &str) -> String {
        let kind = ("content-type", "application/x-www-form-urlencoded");
        let head = [("origin", self.url.as_str()), kind];
        let got = self.ask(Method::POST, "/sign-in", &head, &format!("token={token}"));
        got.head[SET_COOKIE].to_str().unwrap().split(';').next().unwrap().to_owned()
    }

    /// Sends a JSON request with `token` as the bearer token.
    pub fn by(&self, token: &str, method: Method, path: &str, body: &str) -> HttpResponse {
        let token = format!("Bearer {token}");
        let head = [("authorization", token.as_str()), ("content-type", "application/json")];
        self.ask(method, path, &head, body)
    }
}
