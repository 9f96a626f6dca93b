//! Tests of `cairn serve --http`, which serves the API and dashboard with or without a mount.

use std::fs;

use reqwest::Method;
use rustix::process::Signal;
use serde_json::Value;

use crate::http::gateway::Gateway;
use crate::support::{Volume, World, token, wait_until};

/// An API client with the admin role.
struct AdminClient {
    api: Gateway,
    admin: String,
}

impl AdminClient {
    fn new(world: &World, volume: &Volume<'_>, name: &str) -> Self {
        let words = ["serve", "--http", "127.0.0.1:0", "--volume", &volume.text()];
        let api = Gateway::run(world, &words);
        let admin = format!("Bearer {}", token(volume, name, "admin"));
        Self { api, admin }
    }

    fn ask(&self, method: Method, path: &str, body: &str) -> (u16, String) {
        let (status, _, said) = self.api.ask(method, path, &[("authorization", &self.admin)], body);
        (status, String::from_utf8(said).unwrap())
    }

    fn get(&self, path: &str) -> String {
        let (status, said) = self.ask(Method::GET, path, "");
        assert_eq!(status, 200, "{path}: {said}");
        said
    }

    fn put(&self, path: &str, body: &str, wanted: u16) {
        let (status, said) = self.ask(Method::PUT, path, body);
        assert_eq!(status, wanted, "{path}: {said}");
    }
}

#[test]
fn a_volume_is_served_over_http_without_a_mount() {
    let world = World::new();
    let volume = world.volume(&["a"], "min=2,target=2,max=2");
    let served = AdminClient::new(&world, &volume, "ann");
    assert!(volume.cairn(&["open"]).ok().stdout.starts_with(&served.api.url));

    served.put("/api/files/one", "first", 201);
    served.put("/api/files/one?replace=true", "second", 200);
    served.put("/api/files/gone", "", 201);
    assert_eq!(served.ask(Method::DELETE, "/api/files/gone", "").0, 204);
    assert_eq!(served.ask(Method::DELETE, "/api/files/gone", "").0, 404);
    assert_eq!(served.get("/api/files/one"), "second");
    assert!(served.get("/").contains("</html>"));

    // Background replication and verification run without a mount.
    wait_until("the file is replicated", || {
        let status: Value = serde_json::from_str(&served.get("/api/replication/status")).unwrap();
        status["pins"]["at_target"] == status["pins"]["total"] && status["pins"]["unverified"] == 0
    });

    // Other commands use this daemon, and no other process can open the volume.
    assert_eq!(volume.status()["files"], 1);

    let mountpoint = world.make_dir("mnt");
    let refused = volume.cairn(&["mount", mountpoint.to_str().unwrap()]);
    refused.fails(5, &["in use by process", "cairn umount"]);
    let again = volume.cairn(&["serve", "--http", "127.0.0.1:0"]);
    again.fails(5, &[&served.api.url, "cairn open"]);
    assert_eq!(served.api.end(Signal::INT), 0);
    // The shutdown was as clean as an unmount, so the next server sees all data.
    assert!(!volume.dir.join("control.sock").exists());

    let served = AdminClient::new(&world, &volume, "ben");
    assert_eq!(served.get("/api/files/one"), "second");
    volume.cairn(&["umount"]).ok();
    assert_eq!(volume.cairn(&["--json", "fsck"]).ok().json()["problems"], 0);
}

#[test]
fn dashboard_is_served_temporarily_on_demand() {
    let world = World::mountable();
    let volume = world.volume(&["a"], "min=2,target=2,max=2");
    let mount = volume.mount();
    fs::write(mount.at.join("one"), "first").unwrap();
    let own = volume.cairn(&["open"]).ok().stdout;
    let (own, _) = own.split_once("/sign-in").unwrap();
    let served = AdminClient::new(&world, &volume, "ann");
    assert_eq!(served.get("/api/files/one"), "first");

    served.put("/api/files/one?replace=true", "second", 200);
    assert_eq!(
        fs::read(mount.at.join("one")).unwrap(),
        b"second",
        "the kernel cache should be invalidated"
    );

    served.api.end(Signal::TERM);
    wait_until("the dashboard is gone", || volume.cairn(&["open"]).ok().stdout.starts_with(own));

    // The mount keeps running, and the next server exits with it.
    let mut served = AdminClient::new(&world, &volume, "ben");
    assert_eq!(served.get("/api/files/one"), "second");
    mount.umount().ok();
    wait_until("the server has exited", || !served.api.is_running());
    volume.cairn(&["open"]).fails(2, &["cairn serve --http"]);
}
