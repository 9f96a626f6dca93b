//! Tests of the dashboard's pages without JavaScript.

use std::fs;

use reqwest::Method;
use reqwest::header::LOCATION;
use serde_json::Value;

use crate::support::{HttpMount, HttpResponse, World, token};

/// A signed-in client.
struct Browser<'s> {
    site: &'s HttpMount<'s>,
    cookie: String,
}

impl Browser<'_> {
    fn get(&self, path: &str) -> HttpResponse {
        self.site.ask(Method::GET, path, &[("cookie", &self.cookie)], "")
    }

    fn page(&self, path: &str) -> String {
        let got = self.get(path);
        assert_eq!(got.status, 200, "{path}: {}", got.body);
        got.body
    }

    fn post(&self, path: &str, form: &str) -> HttpResponse {
        let head = [
            ("cookie", self.cookie.as_str()),
            ("origin", self.site.url.as_str()),
            ("content-type", "application/x-www-form-urlencoded"),
        ];
        self.site.ask(Method::POST, path, &head, form)
    }

    /// Submits a form and returns the page that it redirects to.
    fn after(&self, path: &str, form: &str) -> String {
        let got = self.post(path, form);
        assert_eq!(got.status, 303, "{path} {form}: {}", got.body);
        self.page(got.head[LOCATION].to_str().unwrap())
    }
}

#[test]
fn pages_render_without_scripts_and_respect_roles() {
    let Some(world) = World::mountable("dashboard::pages") else { return };
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let viewer = Browser { site: &site, cookie: site.sign_in(&site.viewer) };
    let admin = token(&volume, "ann", "admin");
    let admin = Browser { site: &site, cookie: site.sign_in(&admin) };
    assert!(viewer.page("/").contains("There are no files yet"));
    assert!(viewer.page("/files").contains("This directory is empty"));
    assert!(viewer.page("/pins").contains("No pins yet"));
    fs::create_dir(site.mount.path("d")).unwrap();
    fs::write(site.mount.path("d/<i>file & more"), "some text").unwrap();
    volume.cairn(&["sync"]).ok();
    let cid = site.mount.path("d/<i>file & more");
    let cid = world.cairn(&["--json", "cid", cid.to_str().unwrap()]).ok().json();
    let pin = format!("/pins/{}", cid[0]["cid"].as_str().unwrap());
    let file = "/file?path=d/%3Ci%3Efile%20%26%20more";
    for path in [
        "/",
        "/files",
        "/files?path=d",
        "/files?name=FILE",
        file,
        "/file?path=d",
        "/pins",
        &pin,
        "/pins?state=at_target&backend=b&find=/d",
        "/backends",
        "/backends/b",
        "/backends/local",
        "/policies",
        "/activity",
        "/events",
        "/events?severity=notice&since=1h",
        "/trends",
        "/trends?span=week",
        "/api",
    ] {
        let (seen, more) = (viewer.page(path), admin.page(path));
        for page in [&seen, &more] {
            assert!(page.contains("<h1") && page.len() < 200_000, "{path}");
            assert!(!page.contains(" style=") && !page.contains("<script>"), "{path}");
            assert!(!page.contains("<i>"), "{path}: names should be HTML-escaped");
        }
        assert!(!seen.contains("name=\"do\""), "{path} should offer a viewer no actions");
    }
    assert!(viewer.page("/files?name=FILE").contains("/d/&lt;i&gt;file"));
    for path in ["/backends/add", "/backends/b/remove"] {
        assert_eq!(viewer.get(path).status, 403);
        admin.page(path);
    }
    for path in ["/backends/none", "/backends/add?kind=none", "/files?path=none"] {
        let got = admin.get(path);
        assert!(got.status == 404 && got.body.contains("Go to the overview"), "{path}");
    }
    assert_eq!(admin.get("/events?since=soon").status, 400);
    assert_eq!(viewer.post("/activity", "do=pause").status, 403);
    assert_eq!(admin.post("/activity", "do=explode").status, 400);
}

#[test]
fn forms_match_cli_and_report_outcome() {
    let Some(world) = World::mountable("dashboard::forms") else { return };
    let volume = world.volume(&["b", "c"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let cookie = site.sign_in(&token(&volume, "ann", "admin"));
    let admin = Browser { site: &site, cookie };
    fs::write(site.mount.path("file"), "some text").unwrap();
    volume.cairn(&["sync"]).ok();
    let pin = || volume.cairn(&["--json", "pin", "ls"]).ok().json()["pins"][0].clone();
    let cid = pin()["cid"].as_str().unwrap().to_owned();
    // Uploads also work without JavaScript.
    let head = [
        ("cookie", admin.cookie.as_str()),
        ("origin", site.url.as_str()),
        ("content-type", "multipart/form-data; boundary=x"),
    ];
    let form = "--x\r\nContent-Disposition: form-data; name=\"file\"; filename=\"empty\"\r\n\r\n\r\n--x--\r\n";
    let sent = site.ask(Method::POST, "/files?path=", &head, form);
    assert_eq!((sent.status, &sent.head[LOCATION]), (303, &"/files?path=".parse().unwrap()));
    assert!(admin.page("/files").contains("href=\"/file?path=empty\""));
    // Add a replica that the policy does not require.
    let has =
        |id: &str| pin()["copies"].as_array().unwrap().iter().any(|copy| copy["backend"] == id);
    let other = if has("b") { "c" } else { "b" };
    assert!(!has(other));
    let page = admin.after("/pins", &format!("back=/pins&cid={cid}&to={other}"));
    assert!(page.contains("Copy to a backend: done") && has(other), "{page}");
    assert!(admin.after("/pins", &format!("cid={cid}&do=verify")).contains("Verified"));
    assert!(admin.post("/pins", "do=verify").body.contains("No pins selected"));
    assert!(admin.after("/pins", &format!("cid={cid}&do=look")).contains("(dry run)"));
    // Preview policy settings before applying them.
    let settings = "min=1&target=3&max=3&level=QUORUM&wait_on=close&on_degraded=queue&\
                    distinct=device&strategy=balanced&exclude=b";
    let looked = admin.post("/policies", &format!("do=look&{settings}"));
    assert!(looked.status == 200 && looked.body.contains("Below target"), "{}", looked.body);
    assert!(looked.body.contains("value=\"3\""), "the form should keep the selected values");
    assert!(volume.status()["policy"].as_str().unwrap().contains("target=2"));
    assert!(admin.after("/policies", &format!("do=apply&{settings}")).contains(": done"));
    assert!(volume.status()["policy"].as_str().unwrap().contains("target=3"));
    // Change the replica maintenance settings.
    let kept = |grace: &str| {
        let times = [
            ("grace_s", grace),
            ("check_interval_s", "15m"),
            ("probe_interval_s", "5m"),
            ("retry_interval_s", "5s"),
            ("scrub_days", "30"),
            ("scrub_bytes_per_second", "64MiB"),
            ("sample_contents", "64"),
            ("proof_age_s", "1day"),
            ("dedup_proof_s", "7days"),
            ("collect_interval_s", "1day"),
            ("collect_grace_s", "1day"),
        ];
        let times = times.map(|(name, value)| format!("&replication.{name}={value}")).concat();
        format!(
            "do=keep&replication.automatic=false{times}&capacity.alarm_bytes=2TB&\
             capacity.local_alarm_bytes=100GB&capacity.cost_ceiling="
        )
    };
    let refused = admin.post("/policies", &kept("soon")).body;
    assert!(refused.contains("is offline for <code>soon</code>"), "{refused}");
    assert!(admin.after("/policies", &kept("20m")).contains(": done"));
    assert!(admin.page("/policies").contains("value=\"20m\""));
    assert!(admin.page("/").contains("manual repair"));
    assert_eq!(volume.status()["capacity"]["alarm_bytes"], 2_000_000_000_000_u64);
    admin.after("/policies", &kept("20m").replace("automatic=false", "automatic=true"));
    let failed = admin.after("/policies", "do=define&name=archive&text=min%3D9");
    assert!(failed.contains(": failed") && failed.contains("min"), "{failed}");
    admin.after("/policies", "do=define&name=archive&text=min%3D1");
    admin.after("/file", "do=policy&path=file&text=archive");
    assert!(admin.page("/file?path=file").contains("archive"));
    assert!(admin.after("/policies", "do=remove&name=archive").contains("is used by"));
    // Add a backend, simulate its loss, and remove it.
    let place = world.path("new place");
    let add =
        |action: &str| format!("do={action}&kind=file&id=d&domain=d&place={}", place.display());
    let tested = admin.post("/backends/add", &add("test"));
    assert!(tested.status == 200 && tested.body.contains("Test: done"), "{}", tested.body);
    assert!(tested.body.contains("new place"), "the form should keep the entered text");
    assert!(admin.after("/backends/add", &add("add")).contains("/backends/d"));
    assert!(admin.after("/backends/d", "do=set&tier=cellar&domain=d").contains(": done"));
    assert!(admin.page("/backends/d").contains("value=\"cellar\""));
    assert!(admin.after("/backends", "do=loss&id=b&id=d").contains("Permanently lost"));
    assert!(admin.after("/backends/d", "do=drain").contains("draining"));
    assert!(admin.after("/backends/d", "do=remove&force=1").contains(": done"));
    let bad = admin.post("/backends/add", "do=add&kind=s3&place=x&auth=secret");
    assert!(bad.status == 200 && bad.body.contains(": failed"), "{}", bad.body);
    assert!(admin.after("/activity", "do=pause").contains("replication queue is paused"));
    admin.after("/activity", "do=resume");
    let status: Value = volume.status();
    assert_eq!(status["queue"]["paused"], false);
}
