//! Sends the requests of the IPFS Kit replication API and checks their effect on the volume.

use std::fs;
use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};

use super::api::changed;
use super::unknown_input::assert_rejected;
use crate::support::{HttpMount, World, run, token, wait_until};

#[test]
fn ipfs_kit_requests_take_effect() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let at = |path: &str| format!("/api/replication/{path}");
    let get = |path: &str| site.by(&admin, Method::GET, &at(path), "").json();
    let post = |path: &str, body: Value| changed(&site, &admin, Method::POST, &at(path), &body);
    let reject = |path: &str, body: Value, cause: &str| {
        assert_rejected(&site.by(&admin, Method::POST, &at(path), &body.to_string()), &[cause]);
    };
    fs::write(site.mount.path("file"), "content").unwrap();
    volume.cairn(&["sync"]).ok();
    wait_until("the volume is healthy", || get("health")["health_status"] == "healthy");
    let health = get("health");
    assert_eq!((&health["total_pins"], &health["replication_ratio"]), (&1.into(), &1.0.into()));

    for id in ["nas", "cloud"] {
        let url = format!("file://{}?domain={id}", world.path(id).display());
        assert_eq!(post(&format!("backends/{id}"), json!({ "url": url }))["id"], id);
    }
    post("backends/nas", json!({ "backend_config": { "max_storage_gb": 2, "priority": 7 } }));
    let url = get("backends/nas")["url"].to_string();
    assert!(url.contains("capacity=2000000000") && url.contains("priority=7"), "{url}");

    let info = site.by(&admin, Method::GET, "/api/info?path=file", "").json();
    let pin = format!("pins/{}", info["cid"].as_str().unwrap());
    let replicate = format!("{pin}/replicate");
    reject(&replicate, json!({ "target_backends": ["nas", "storacha"] }), "storacha");
    post(&replicate, json!({ "target_backends": ["nas", "cloud", "local"], "force": false }));
    for id in ["nas", "cloud"] {
        assert_eq!(get(&format!("pins?backend={id}"))["pins"][0]["cid"], info["cid"], "{id}");
    }
    let forced = post(&replicate, json!({ "target_backends": ["nas"], "force": true }));
    assert_eq!(
        (&forced["backends"][0]["there_before"], &forced["verified"]),
        (&1.into(), &1.into())
    );

    // Registering needs no Kubo and is repeatable, and removing the request keeps the file.
    let register = format!("{pin}/register");
    let request = post(&register, json!({ "action": "register", "target_replicas": 2 }));
    assert_eq!((&request["status"], &request["info"]["path"]), (&"pinned".into(), &"file".into()));
    assert_eq!(post(&register, Value::Null)["requestid"], request["requestid"]);
    reject(&register, json!({ "target_replicas": 4 }), "target");
    reject("pins/bafkqaaa/register", json!({}), "Kubo");
    let stored = format!("/psa/pins/{}", request["requestid"].as_str().unwrap());
    assert_eq!(site.by(&admin, Method::DELETE, &stored, "").status, 202);
    assert_eq!(fs::read_to_string(site.mount.path("file")).unwrap(), "content");

    let mut curl = world.command("curl");
    curl.args(["-fsS", "-X", "POST", "-o", "local.car", "-H"]);
    curl.arg(format!("Authorization: Bearer {admin}"));
    curl.arg(format!("{}{}", site.url, at("backends/local/export")));
    run(curl, Duration::from_mins(1)).ok();
    world.cairn(&["import", "local.car", &site.mount.text("exported")]).ok();
    let exported = site.mount.path("exported").join(info["cid"].as_str().unwrap());
    assert_eq!(fs::read_to_string(exported).unwrap(), "content");

    let settings = json!({
        "min_replicas": 2, "target_replicas": 3, "max_replicas": 4, "max_size_gb": 20.5,
        "max_total_storage_gb": 10, "auto_replication": false,
        "replication_strategy": "size_based", "preferred_backends": ["nas"],
    });
    post("settings", settings);

    let now = get("settings");
    for (pointer, expected) in [
        ("/success", json!(true)),
        ("/values/min", json!(2)),
        ("/values/target", json!(3)),
        ("/values/max", json!(4)),
        ("/values/strategy", json!("size")),
        ("/values/prefer", json!(["nas"])),
        ("/replication/automatic", json!(false)),
        ("/capacity/local_alarm_bytes", json!(20_500_000_000_u64)),
        ("/capacity/alarm_bytes", json!(10_000_000_000_u64)),
        ("/settings/replication_strategy", json!("size_based")),
    ] {
        assert_eq!(now.pointer(pointer), Some(&expected), "{pointer}");
    }

    for (body, cause) in [
        (json!({ "replication_strategy": "aggressive" }), "target_replicas"),
        (json!({ "preferred_backends": ["storacha"] }), "storacha"),
        (json!({ "max_size_gb": -1 }), "max_size_gb"),
        (json!({ "min": 1, "min_replicas": 2 }), "min_replicas"),
        (json!({ "settings": { "emergency_backup_enabled": false } }), "checkpoints"),
    ] {
        reject("settings", body, cause);
    }

    assert_eq!(get("settings"), now);
    post("settings", json!({ "action": "update_settings", "settings": { "max_replicas": 5 } }));
    assert_eq!(get("settings")["values"]["max"], 5);
}
