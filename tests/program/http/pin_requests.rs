//! Tests of pinning into a volume through the Pinning Service API. One real Kubo sends the requests
//! and another fetches the data.

use std::fs;

use reqwest::Method;
use serde_json::json;

use crate::support::{HttpMount, KuboDaemon, World, token, wait_until};

#[test]
fn kubo_pins_and_unpins_through_volume() {
    let world = World::mountable();
    let ours = KuboDaemon::start_as(&world, "ours", true);
    let theirs = KuboDaemon::start_as(&world, "theirs", true);
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "kubo", "admin");
    let ask = |method: Method, path: &str, body: &str| site.by(&admin, method, path, body);
    let wanted = json!({ "cid": "bafkqaaa" }).to_string();
    // Fetching the data requires a Kubo backend.
    let refused = ask(Method::POST, "/psa/pins", &wanted);
    refused.is(400, "usage");
    assert!(refused.json()["error"]["details"].as_str().unwrap().contains("backend add 'ipfs://"));
    volume.cairn(&["backend", "add", &ours.separate_url("volume")]).ok();

    let tree = world.path("tree");
    fs::create_dir_all(tree.join("below")).unwrap();
    fs::write(tree.join("below/large"), vec![7; 3_000_000]).unwrap();
    fs::write(tree.join("small"), "some text").unwrap();
    let add = |path: &str| {
        let added = theirs.ipfs(&["add", "-r", "-Q", path]).ok().stdout;
        added.trim().to_owned()
    };

    // Kubo's own defaults, whose directory nodes differ from Cairn's.
    let defaults =
        ["add", "-r", "-Q", "--cid-version=0", "--raw-leaves=false", tree.to_str().unwrap()];
    let cid = theirs.ipfs(&defaults).ok().stdout.trim().to_owned();
    let service = format!("{}/psa", site.url);
    theirs.ipfs(&["pin", "remote", "service", "add", "cairn", &service, &admin]).ok();
    let remote = |words: &[&str]| {
        let words = [&["pin", "remote"], words, &["--service=cairn"]].concat();
        theirs.ipfs(&words)
    };

    // The command blocks until the request is pinned.
    remote(&["add", "--name=a tree", &cid]).ok();
    let here = site.mount.path("pinned/a tree");
    assert_eq!(fs::read(here.join("below/large")).unwrap(), vec![7; 3_000_000]);
    assert_eq!(fs::read(here.join("small")).unwrap(), b"some text");
    assert_eq!(world.cairn(&["cid", here.to_str().unwrap()]).ok().stdout.split(' ').next(), {
        Some(cid.as_str())
    });

    // A file replicated to Kubo can be shared publicly from its page.
    let to = volume.cairn(&["--json", "backend", "list"]).ok().json();
    let kubo = to.as_array().unwrap().iter().find(|one| one["kind"] == "kubo").unwrap();
    let small = here.join("small");
    let id = kubo["id"].as_str().unwrap();
    world.cairn(&["pin", "replicate", small.to_str().unwrap(), "--to", id, "--wait"]).ok();
    let page = site.by(&admin, Method::GET, "/file?path=pinned%2Fa%20tree%2Fsmall", "").body;
    assert!(page.contains("https://dweb.link/ipfs/Qm"), "{page}");

    let page = site.by(&admin, Method::GET, "/file?path=pinned%2Fa%20tree%2Fbelow%2Flarge", "");
    assert_eq!(page.status, 200);
    let listed = remote(&["ls", "--name=a tree"]).ok().stdout;
    assert!(listed.contains(&cid) && listed.contains("pinned"), "{listed}");

    // A pin whose files were removed from the volume is not reported as pinned.
    let all = ask(Method::GET, "/psa/pins?status=pinned,failed", "").json();
    let id = &all["results"][0]["requestid"];
    let path = &all["results"][0]["info"]["path"];
    assert_eq!((&all["count"], path), (&1.into(), &"pinned/a tree".into()), "{all}");
    assert!(!all["results"][0]["delegates"].as_array().unwrap().is_empty());

    let moved = site.mount.path("moved");
    fs::rename(&here, &moved).unwrap();
    let one = format!("/psa/pins/{}", id.as_str().unwrap());
    assert_eq!(ask(Method::GET, &one, "").json()["status"], "failed");

    let count = |status: &str| {
        ask(Method::GET, &format!("/psa/pins?status={status}"), "").json()["count"].clone()
    };
    assert_eq!([count("pinned"), count("failed")], [0, 1]);

    let refused = site.ask(Method::GET, "/psa/pins", &[], "");
    assert_eq!(
        (refused.status, &refused.json()["error"]["reason"]),
        (401, &"unauthenticated".into())
    );

    fs::rename(&moved, &here).unwrap();
    assert_eq!(ask(Method::GET, &one, "").json()["status"], "pinned");

    let folder = site.mount.path("pinned");
    let away = site.mount.path("away");
    fs::rename(&folder, &away).unwrap();
    assert_eq!(ask(Method::GET, &one, "").json()["status"], "failed");
    fs::rename(&away, &folder).unwrap();

    // A request for unavailable data stays pending across a daemon crash and can be cancelled.
    let nobody = "bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku";
    remote(&["add", "--background", "--name=nobody", nobody]).ok();
    let far = || ask(Method::GET, "/psa/pins?status=pinning,queued", "").json();
    wait_until("the request is in the pinning state", || {
        far()["results"][0]["status"] == "pinning"
    });
    let id = far()["results"][0]["requestid"].as_str().unwrap().to_owned();

    // A replacement request is not blocked by the pending one.
    fs::write(tree.join("small"), "another text").unwrap();
    let second = add(tree.join("small").to_str().unwrap());
    let wanted = json!({ "cid": second, "name": "a tree", "meta": { "of": "tests" } }).to_string();
    let replaced = ask(Method::POST, &format!("/psa/pins/{id}"), &wanted);
    assert_eq!(replaced.status, 202, "{}", replaced.body);

    let done = || ask(Method::GET, "/psa/pins?meta=%7B%22of%22%3A%22tests%22%7D", "").json();
    theirs.ipfs(&["swarm", "connect", replaced.json()["delegates"][0].as_str().unwrap()]).ok();
    wait_until("the pin request completes", || done()["count"] == 1);
    let path = done()["results"][0]["info"]["path"].as_str().unwrap().to_owned();
    assert_ne!(path, "pinned/a tree", "the new pin should get a different path");
    assert_eq!(fs::read(site.mount.path(&path)).unwrap(), b"another text");

    // Removing a request deletes its files, unless they have been modified.
    fs::write(here.join("small"), "mine now").unwrap();
    remote(&["rm", "--name=a tree", "--status=pinned,failed", "--force"]).ok();
    assert_eq!(fs::read(here.join("small")).unwrap(), b"mine now");
    assert!(!site.mount.path(&path).exists());
    assert_eq!(ask(Method::GET, "/psa/pins", "").json()["count"], 0);
    ask(Method::DELETE, &one, "").is(404, "not_found");

    // Batch requests are all-or-nothing.
    let many = ["one", "two"].map(|text| {
        fs::write(tree.join(text), text).unwrap();
        add(tree.join(text).to_str().unwrap())
    });
    let register = "/api/replication/pins/register";
    ask(Method::POST, register, &json!({ "cids": [many[0], "sad"] }).to_string()).is(400, "usage");
    ask(Method::POST, register, &json!({ "cids": [] }).to_string()).is(400, "usage");
    assert_eq!(ask(Method::GET, "/psa/pins?status=queued,pinning,pinned", "").json()["count"], 0);

    let both = json!({ "cids": many }).to_string();
    site.by(&site.viewer, Method::POST, register, &both).is(403, "forbidden");
    let asked = ask(Method::POST, register, &both);
    assert!(asked.status < 300, "{}", asked.body);
    wait_until("both pins are listed", || ask(Method::GET, "/psa/pins", "").json()["count"] == 2);
    for (cid, text) in many.iter().zip(["one", "two"]) {
        assert_eq!(fs::read_to_string(site.mount.path(&format!("pinned/{cid}"))).unwrap(), text);
    }
    site.by(&site.viewer, Method::POST, "/psa/pins", &wanted).is(403, "forbidden");
    ask(Method::GET, "/psa/pins?status=sad", "").is(400, "usage");
}
