//! Tests of replication settings that apply at runtime, manual repair, and trimming.

use std::fs;

use reqwest::Method;
use serde_json::json;

use crate::http::api::changed;
use crate::support::{HttpMount, S3Server, World, token, wait_until};

#[test]
fn settings_apply_immediately_and_persist() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let operator = token(&volume, "bob", "operator");
    let path = "/api/replication/settings";
    let given = json!({
        "target": 1, "replication": { "grace_s": 60, "scrub_days": 7 },
        "capacity": { "alarm_bytes": 1000, "cost_ceiling": "2.5" },
    });
    site.by(&operator, Method::POST, path, &given.to_string()).is(403, "forbidden");
    changed(&site, &admin, Method::POST, path, &given);
    let now = site.by(&admin, Method::GET, path, "").json();
    assert_eq!((&now["values"]["target"], &now["replication"]["grace_s"]), (&1.into(), &60.into()));

    let status = volume.status();
    assert_eq!(status["capacity"]["cost_ceiling"], "2.5");
    fs::write(site.mount.path("large"), vec![1; 2000]).unwrap();
    wait_until("the alarm is raised", || {
        volume.status()["alarms"].to_string().contains("capacity.alarm_bytes is 1000 B")
    });

    // Updates are all-or-nothing, and the configuration file has the effective values.
    let bad = json!({ "replication": { "grace_s": 70, "retry_interval_s": 0 } });
    site.by(&admin, Method::POST, path, &bad.to_string()).is(400, "usage");
    let text = fs::read_to_string(volume.dir.join("cairn.toml")).unwrap();
    assert!(
        text.contains("\ngrace_s = 60\n") && text.contains("\n# After a backend is unreachable"),
        "{text}"
    );

    // The command reports which settings need a remount.
    let set = volume.cairn(&["config", "set", "capacity.alarm_bytes=1TB", "mount.threads=2"]).ok();
    assert!(set.stdout.contains("capacity.alarm_bytes to 1TB; it applies now"), "{}", set.stdout);
    assert!(
        set.stdout.contains("mount.threads to 2; it applies at the next mount"),
        "{}",
        set.stdout
    );

    wait_until("the alarm is cleared", || volume.status()["alarms"] == json!([]));
    volume.cairn(&["config", "set", "mount.thread=2"]).fails(2, &["did you mean `threads`"]);
    volume.cairn(&["config", "set", "volume.policy=min=1"]).fails(2, &["cairn policy set"]);
    let events = volume.cairn(&["events", "--kind", "setting_changed"]).ok().stdout;
    assert!(events.contains("replication.grace_s 60"), "{events}");
    drop(site);
    assert!(volume.cairn(&["config", "show"]).ok().stdout.contains("replication.scrub_days = 7"));
}

#[test]
fn manual_mode_heals_only_on_request() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=1,target=2,prefer=b");
    let mount = volume.mount();
    let set = |value: &str| volume.cairn(&["config", "set", value]).ok();
    set("replication.automatic=false");
    volume
        .cairn(&["config", "set", "replication.grace_s=0", "replication.probe_interval_s=1"])
        .ok();
    fs::write(mount.path("file"), vec![7; 300_000]).unwrap();
    volume.cairn(&["sync"]).ok();

    let at = |id: &str| {
        let status = volume.status();
        let all = status["backends"].as_array().unwrap().clone();
        all.into_iter().find(|backend| backend["id"] == id).unwrap()
    };
    assert_eq!((&at("b")["copies"], &at("c")["copies"]), (&1.into(), &0.into()));
    fs::rename(world.path("b"), world.path("unplugged")).unwrap();
    wait_until("the backend is reported down", || at("b")["state"] == "down");

    // Two checks later, the offline replica still counts.
    let events = || volume.cairn(&["events", "--limit", "1000"]).ok().stdout;
    fs::write(mount.path("other"), "2").unwrap();
    volume.cairn(&["sync"]).ok();
    assert_eq!(at("b")["copies_count"], true, "{}", events());

    let shown = volume.cairn(&["status"]).ok().stdout;
    assert!(shown.contains("manual healing"), "{shown}");
    volume.cairn(&["heal", "--wait"]).ok();
    assert_eq!((&at("b")["copies_count"], &at("c")["copies"]), (&false.into(), &2.into()));

    // Switch back to automatic repair.
    fs::rename(world.path("unplugged"), world.path("b")).unwrap();
    wait_until("the backend is up", || at("b")["copies_count"] == true);
    set("replication.automatic=true");
    fs::rename(world.path("c"), world.path("unplugged")).unwrap();
    wait_until("the backend's replicas no longer count", || at("c")["copies_count"] == false);
    wait_until("replacement replicas are created", || volume.status()["pins"]["below_target"] == 0);
}

#[test]
fn excess_copies_are_trimmed_on_request() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c", "d"], "min=1,target=4,max=4");
    let site = HttpMount::new(&volume);
    let operator = token(&volume, "bob", "operator");
    for n in 0..20 {
        fs::write(site.mount.path(&n.to_string()), vec![n; 5000]).unwrap();
    }

    volume.cairn(&["sync"]).ok();
    wait_until("all files are at target", || volume.status()["pins"]["at_target"] == 20);
    volume.cairn(&["policy", "set", "min=1,target=2,max=2"]).ok();
    let trim = json!({ "operation": "trim", "wait": true });
    let done = changed(&site, &operator, Method::POST, "/api/replication/operation", &trim);
    assert_eq!((&done["left"], &volume.status()["pins"]["over_max"]), (&0.into(), &0.into()));

    let again = world.cairn(&["--json", "trim", &site.mount.text(""), "--wait"]).ok().json();
    assert_eq!((&again["scope"], &again["due"]), (&"copies above their max".into(), &0.into()));
}

#[test]
fn backend_settings_change_while_in_use() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=1,target=2,prefer=b");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let at = |id: &str| {
        let status = volume.status();
        let all = status["backends"].as_array().unwrap().clone();
        all.into_iter().find(|backend| backend["id"] == id).unwrap()
    };

    fs::write(site.mount.path("file"), vec![7; 300_000]).unwrap();
    volume.cairn(&["sync"]).ok();
    wait_until("b has a replica", || at("b")["copies"] == 1);
    let set = |values: &[&str]| volume.cairn(&[&["backend", "set", "b"], values].concat());
    set(&["price_gb_month=1000", "tier=disk", "stop=100KB"]).ok();
    assert_eq!((&at("b")["tier"], &at("b")["copies"]), (&"disk".into(), &1.into()));
    assert!(at("b")["cost_per_month"].as_str().unwrap().starts_with("0.3"), "{}", at("b"));

    // The backend is at its configured limit, so new replicas are placed elsewhere until it is
    // lifted.
    fs::write(site.mount.path("next"), vec![8; 300_000]).unwrap();
    wait_until("c has a replica", || at("c")["copies"] == 1);
    let change = json!({ "settings": { "stop": "", "tier": "" } });
    let path = "/api/replication/backends/b";
    let done = changed(&site, &admin, Method::PUT, path, &change);
    assert_eq!(done["changed"], json!(["stop", "tier"]), "{done}");
    assert_eq!(at("b")["tier"], json!(null));
    fs::write(site.mount.path("third"), vec![9; 300_000]).unwrap();
    wait_until("the backend accepts replicas again", || at("b")["copies"].as_u64() >= Some(2));

    // An invalid setting changes nothing.
    let before = volume.cairn(&["config", "show"]).ok().stdout;
    set(&["tear=disk"]).fails(2, &["`tear` is not a setting"]);
    set(&["tear="]).fails(2, &["`tear` is not a setting"]);
    set(&["id=x"]).fails(2, &["id cannot be changed"]);
    set(&["as_is=1"]).fails(2, &["add a separate backend"]);
    set(&["bandwidth=fast"]).fails(2, &["is not a rate"]);
    set(&["bandwidth"]).fails(2, &["KEY=VALUE"]);
    assert_eq!(volume.cairn(&["config", "show"]).ok().stdout, before);

    // A backend known to be offline can be reconfigured, and keeps its settings when it returns.
    fs::rename(world.path("b"), world.path("unplugged")).unwrap();
    volume.cairn(&["config", "set", "replication.probe_interval_s=1"]).ok();
    wait_until("the backend is reported down", || at("b")["state"] == "down");
    set(&["priority=7"]).ok();
    fs::rename(world.path("unplugged"), world.path("b")).unwrap();
    wait_until("the backend is up", || at("b")["state"] == "up");
    drop(site);

    let text = fs::read_to_string(volume.dir.join("cairn.toml")).unwrap();
    assert!(text.contains("price_gb_month=1000&priority=7"), "{text}");
    let mount = volume.mount();
    assert_eq!(fs::read(mount.path("third")).unwrap(), vec![9; 300_000]);
}

#[test]
fn setting_that_breaks_a_working_backend_changes_nothing() {
    let world = World::mountable();
    let server = S3Server::start(&world);
    let volume = world.volume_on(&[server.url("data", "&id=b")], "min=2,target=2");
    let mount = volume.mount();
    wait_until("the backend is up", || volume.status()["backends"][1]["state"] == "up");
    let before = volume.cairn(&["config", "show"]).ok().stdout;
    let missing = format!("auth=file:{}", world.path("no-keys").display());
    volume.cairn(&["backend", "set", "b", &missing]).fails(1, &["Nothing was changed"]);
    assert_eq!(volume.cairn(&["config", "show"]).ok().stdout, before);
    fs::write(mount.path("file"), b"data").unwrap();
    volume.cairn(&["sync"]).ok();
}
