//! Tests of the dashboard's pages for deleted files, earlier states and one-off backups.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};

use reqwest::Method;
use reqwest::header::SET_COOKIE;

use super::dashboard::{Browser, assert_has, assert_marked, quoted_after};
use crate::support::{HttpMount, Volume, World, token, wait_until};

fn client<'s>(site: &'s HttpMount<'s>, volume: &Volume<'_>, role: &str) -> Browser<'s> {
    Browser { site, cookie: site.sign_in(&token(volume, role, role)) }
}

fn owner<'s>(site: &'s HttpMount<'s>, volume: &Volume<'_>) -> Browser<'s> {
    let link = volume.cairn(&["open"]).ok().stdout;
    let got = site.ask(Method::GET, link.trim().strip_prefix(&site.url).unwrap(), &[], "");
    Browser {
        site,
        cookie: got.head[SET_COOKIE].to_str().unwrap().split(';').next().unwrap().into(),
    }
}

/// Returns an admin whose token is bound to a user.
fn bound<'s>(site: &'s HttpMount<'s>, volume: &Volume<'_>) -> Browser<'s> {
    let words = ["--json", "token", "create", "n", "--role", "admin", "--user", "nobody"];
    Browser {
        site,
        cookie: site.sign_in(volume.cairn(&words).ok().json()["token"].as_str().unwrap()),
    }
}

#[test]
fn only_an_unrestricted_admin_exports_with_metadata() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1,max=1");
    let site = HttpMount::new(&volume);
    fs::write(site.mount.path("file"), "text").unwrap();

    let export = "/file/export?path=file";
    let admin = client(&site, &volume, "admin");
    assert_has(&admin.page("/file?path=file"), export);
    assert_has(&admin.get(export).body, "cairn-export");
    for other in [client(&site, &volume, "operator"), bound(&site, &volume)] {
        assert!(!other.get("/file?path=file").body.contains(export));
        assert_eq!(other.get(export).status, 403);
    }
}

/// Creates a restore point through a new schedule, and returns its name.
pub fn restore_point(volume: &Volume<'_>, schedule: &str) -> String {
    volume.cairn(&["schedule", "add", schedule, "snapshot", "--every", "30d"]).ok();
    let name = || {
        let all = volume.cairn(&["--json", "snapshot", "ls"]).ok().stdout;
        quoted_after(&all, &format!("\"{schedule}-")).map(|number| format!("{schedule}-{number}"))
    };
    wait_until("the schedule has run", || name().is_some());
    name().unwrap()
}

/// Returns the paths that a page offers to restore.
fn offered(page: &str) -> Vec<&str> {
    page.split("aria-label=\"Restore ")
        .skip(1)
        .map(|rest| rest.split_once('"').unwrap().0)
        .collect()
}

/// Returns the address of the link whose tag ends in `label`.
fn link(page: &str, label: &str) -> String {
    assert_has(page, label);
    let tag = page.split_once(label).unwrap().0.rsplit_once("<a ").unwrap().1;
    quoted_after(tag, "href=\"").unwrap().replace("&amp;", "&")
}

#[test]
fn deleted_paths_are_listed_browsed_and_restored() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let at = |path: &str| site.mount.path(path);
    let admin = client(&site, &volume, "admin");
    fs::create_dir_all(at("d/tree/sub")).unwrap();
    for name in ["d/tree/one", "d/tree/sub/two", "d/moved", "d/saved", "d/<i>"] {
        fs::write(at(name), name).unwrap();
    }

    fs::set_permissions(at("d/tree/one"), fs::Permissions::from_mode(0o600)).unwrap();
    fs::hard_link(at("d/tree/one"), at("link")).unwrap();
    let odd = at("d").join(OsStr::from_bytes(b"\xff"));
    fs::write(&odd, "odd").unwrap();

    let first = restore_point(&volume, "first");
    fs::remove_file(at("d/<i>")).unwrap();
    fs::remove_file(&odd).unwrap();
    fs::rename(at("d/moved"), at("elsewhere")).unwrap();
    fs::write(at("d/new"), "new").unwrap();
    fs::rename(at("d/new"), at("d/saved")).unwrap();
    let second = restore_point(&volume, "second");
    fs::remove_dir_all(at("d/tree")).unwrap();

    for path in ["/deleted", "/files?path=d"] {
        assert_eq!(offered(&admin.page(path)), ["/d/tree", "/d/&lt;i&gt;", "/d/\u{fffd}"]);
    }
    let short = admin.page("/deleted?limit=1");
    assert_eq!(offered(&short), ["/d/tree"]);
    assert_has(&short, "Show more");
    assert_eq!(offered(&admin.page("/deleted?name=TWO")), ["/d/tree/sub/two"]);
    assert_has(&admin.page(&format!("/past?in=d&at={first}")), "changed since");
    let download = link(&admin.page("/past?path=d/tree"), "aria-label=\"Download one");
    assert_eq!(admin.page(&download), "d/tree/one");

    let operator = client(&site, &volume, "operator");
    let restore = format!("do=restore&path=d/tree/sub/two&at={second}");
    assert!(offered(&operator.page("/deleted")).is_empty());
    assert_eq!(operator.get(&download).status, 403);
    assert_eq!(operator.post("/restore", &restore).status, 403);
    let user = bound(&site, &volume);
    assert!(!user.page("/files?path=d").contains("d/tree"));
    for path in ["/deleted", "/past?path=d", "/restore?path=d/tree", "/trash", &download] {
        assert_eq!(user.get(path).status, 403, "{path}");
    }
    let head = [("cookie", user.cookie.as_str()), ("accept", "text/html")];
    assert_has(&site.ask(Method::GET, "/trash", &head, "").body, "<h1");
    assert!(!user.page("/backends").contains("/add-backend"));

    // Restoring one file recreates its folders, whose other entries are then listed.
    admin.after("/restore", &restore);
    assert_eq!(fs::read(at("d/tree/sub/two")).unwrap(), b"d/tree/sub/two");
    assert_eq!(offered(&admin.page("/files?path=d/tree")), ["/d/tree/one"]);
    assert_has(&admin.page("/restore?path=d/%FF"), "name=\"path\" value=\"d/%FF\"");
    admin.after("/restore", &format!("do=restore&path=d/%25FF&at={first}"));
    assert_eq!(fs::read(odd).unwrap(), b"odd");
}

#[test]
fn preview_matches_the_restore() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2,wait_on=fsync");
    let site = HttpMount::new(&volume);
    let at = |path: &str| site.mount.path(path);
    let admin = client(&site, &volume, "admin");
    let long = format!("d/{}.txt", "é".repeat(125));
    fs::create_dir(at("d")).unwrap();
    for name in ["d/gone", "d/edited", &long] {
        fs::write(at(name), "old").unwrap();
    }

    for number in 0..101 {
        fs::write(at(&number.to_string()), "").unwrap();
    }

    let point = restore_point(&volume, "before");
    let rest = admin.page(&link(&admin.page(&format!("/past?at={point}")), ">Next page"));
    assert!(
        rest.contains("Download 99")
            && rest.contains("Download 100")
            && !rest.contains("Download 98")
    );

    fs::remove_file(at("d/gone")).unwrap();
    fs::write(at("d/edited"), "ruined").unwrap();
    fs::write(at("d/added"), "new").unwrap();
    let preview = admin.page(&format!("/restore?path=d&at={point}"));
    for (effect, name) in
        [("Brought back", "gone"), ("earlier version", "edited"), ("and kept", "added")]
    {
        assert_has(
            &preview,
            &format!("{effect}:</strong> 1 file (3 B)</p><ul class=\"whole\"><li>/d/{name}<"),
        );
    }

    // An emptied destination does not mean "in place".
    admin.post("/restore", &format!("do=copy&path=d&at={point}&to="));
    assert_eq!(fs::read(at("d/edited")).unwrap(), b"ruined");

    let restore = format!("do=restore&path=d&at={point}");
    assert_has(&admin.after("/restore", &restore), ": 2 files");
    assert_eq!(fs::read(at("d/edited")).unwrap(), b"old");
    assert_has(&admin.after("/restore", &format!("{restore}&delete=1")), "Deleted 1 newer name");
    assert!(!at("d/added").exists());

    for ending in ["-restored.txt", "-restored-2.txt"] {
        let form = admin.page(&format!("/restore?path={long}&at={point}"));
        let to = quoted_after(&form, "name=\"to\" value=\"/").unwrap();
        assert!(to.starts_with("d/é") && to.ends_with(ending), "{to}");
        admin.after("/restore", &format!("do=copy&path={long}&at={point}&to={to}"));
        assert_eq!(fs::read(at(&to)).unwrap(), b"old");
    }
}

#[test]
fn trash_is_offered_without_restore_points() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    volume.cairn(&["config", "set", "restore_points.interval_s=0"]).ok();
    let site = HttpMount::new(&volume);
    let admin = client(&site, &volume, "admin");
    fs::write(site.mount.path("note"), "text").unwrap();
    volume.cairn(&["sync"]).ok();
    fs::remove_file(site.mount.path("note")).unwrap();
    wait_until("the file is in the trash", || offered(&admin.page("/deleted")) == ["/note"]);

    let url = link(&admin.page("/trash"), "aria-label=\"Restore /note");
    let version = quoted_after(&admin.page(&url), "name=\"at\" value=\"").unwrap();
    admin.after("/restore", &format!("do=restore&path=note&at={version}"));
    let cid = url.split(['=', '&']).nth(1).unwrap();
    admin.after("/trash", &format!("do=copy&cid={cid}&to=/copy"));
    for name in ["note", "copy"] {
        assert_eq!(fs::read(site.mount.path(name)).unwrap(), b"text");
    }
}

#[test]
fn trash_knows_a_path_that_is_not_printable() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    volume.cairn(&["config", "set", "restore_points.interval_s=0"]).ok();
    let site = HttpMount::new(&volume);
    let admin = client(&site, &volume, "admin");
    let odd = site.mount.at.join(OsStr::from_bytes(b"a\\b\xff"));
    fs::write(&odd, "text").unwrap();
    volume.cairn(&["sync"]).ok();
    fs::remove_file(&odd).unwrap();
    wait_until("the file is in the trash", || admin.page("/trash").contains("Restore /a"));

    let form = admin.page(&link(&admin.page("/trash"), "aria-label=\"Restore /a"));
    let [path, at] = ["path", "at"]
        .map(|name| quoted_after(&form, &format!("name=\"{name}\" value=\"")).unwrap());
    admin.after("/restore", &format!("do=restore&path={}&at={at}", path.replace('%', "%25")));
    assert_eq!(fs::read(odd).unwrap(), b"text");
}

#[test]
fn snapshot_called_now_is_not_the_current_tree() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = client(&site, &volume, "admin");
    fs::write(site.mount.path("gone"), "text").unwrap();
    admin.after("/snapshots", "do=create&name=now");
    fs::remove_file(site.mount.path("gone")).unwrap();

    let preview = admin.page(&link(&admin.page("/snapshots"), "aria-label=\"Restore now"));
    assert_has(&preview, "<li>/gone</li>");
}

#[test]
fn blocked_drain_asks_for_another_backend() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let site = HttpMount::new(&volume);
    let admin = client(&site, &volume, "admin");
    fs::write(site.mount.path("file"), "text").unwrap();

    assert_has(&admin.after("/backends", "do=confirm_drain&id=b"), "The drain is blocked");
    wait_until("the status names the remedy", || {
        volume.status()["next_step"].as_str().is_some_and(|step| step.contains("backend add"))
    });
}

#[test]
fn only_the_owner_adds_a_backup_folder() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let owner = owner(&site, &volume);
    let admin = client(&site, &volume, "admin");
    let folder = world.text("My Disk, blue");
    let form = |folder: &str| format!("encryption=none&folder={folder}");
    assert_marked(&admin.post("/backups/new", &form(&folder)), "folder", &folder);
    assert_marked(&admin.post("/backups", &format!("do=open&folder={folder}")), "folder", &folder);
    assert_marked(&owner.post("/backups", &format!("do=open&folder={folder}")), "folder", &folder);
    assert!(!world.path("My Disk, blue").exists());

    for wrong in ["relative".into(), world.text("absent/x"), world.text("b"), site.mount.text("x")]
    {
        assert_marked(&owner.post("/backups/new", &form(&wrong)), "folder", &wrong);
    }
    assert_has(&owner.page("/"), "<dt>Last backup</dt><dd>none yet");

    let done = owner.after("/backups/new", &form(&folder));
    assert_has(&done, ", not encrypted.");
    assert_has(&done, "on the same disk as the volume");
    assert_has(&owner.page("/"), "My Disk, blue");
    assert_has(&admin.after("/backups/new", &form(&folder)), "Backed up");

    let late =
        admin.post("/backups/new", &format!("encryption=passphrase&passphrase=x&folder={folder}"));
    assert_has(&late.body, "backups there are not encrypted");

    let nightly = format!("do=add&name=n&task=backup&every=1d&target={}", world.text("nightly"));
    assert_has(&owner.after("/backups", &nightly), ">not encrypted<");
}

#[test]
fn passphrase_of_a_backup_is_not_stored() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let owner = owner(&site, &volume);
    fs::write(site.mount.path("letter"), "dear").unwrap();

    let folder = world.text("usb");
    let form = format!("folder={folder}&encryption=passphrase&passphrase=seven+herons");
    let mistyped = owner.post("/backups/new", &format!("{form}&repeated=six+herons"));
    assert!(mistyped.body.contains("passphrases differ") && !mistyped.body.contains("herons"));
    assert_has(
        &owner.after("/backups/new", &format!("{form}&repeated=seven+herons")),
        ", encrypted.",
    );
    assert_has(
        &owner.page(&format!("/backups/target?folder={folder}")),
        "These backups are encrypted",
    );
    assert!(!owner.page("/api/jobs").contains("herons"));
    drop(owner);
    drop(site);

    let search = ["-c", "! grep -rqs herons \"$0\" \"$1\"", volume.dir.to_str().unwrap(), &folder];
    world.run_ok("sh", &search);
    fs::write(world.path("words"), "seven herons\n").unwrap();
    let words = ["backup", "files", "--from", &folder, "--passphrase-file", &world.text("words")];
    assert!(world.cairn(&words).ok().stdout.contains("letter"));
}

#[test]
fn encrypted_backup_is_unlocked_and_downloaded() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let site = HttpMount::new(&volume);
    let at = |path: &str| site.mount.path(path);
    let owner = owner(&site, &volume);
    fs::create_dir_all(at("d/sub")).unwrap();
    for (name, text) in
        [("d/empty", ""), ("d/\"é\"", "dear"), (&format!("d/sub/{}", "n".repeat(200)), "long")]
    {
        fs::write(at(name), text).unwrap();
    }
    symlink("./sub//x", at("d/link")).unwrap();

    // It spans two windows of a download, and repeats a block.
    let large = fs::File::create(at("d/large")).unwrap();
    for mib in [0, 3, 127, 129] {
        large.write_all_at(format!("at {mib}").as_bytes(), mib << 20).unwrap();
    }
    drop(large);
    world.run_ok("age-keygen", &["-o", &world.text("key")]);

    let key = fs::read_to_string(world.path("key")).unwrap();
    let [public, private] = ["age1", "AGE-"]
        .map(|start| key.split_whitespace().find(|word| word.starts_with(start)).unwrap());
    let folder = format!("folder={}", world.text("usb"));
    let form = |key: &str| format!("{folder}&path=/d&encryption=recipient&recipient={key}");
    assert_marked(&owner.post("/backups/new", &form(private)), "recipient", "");
    assert_has(&owner.after("/backups/new", &form(public)), ", encrypted.");

    let download = |query: &str| format!("/backups/download?{folder}&{query}");
    assert_has(
        &owner.post("/backups/target", &format!("do=unlock&{folder}&key=x")).body,
        "does not open",
    );

    let list = owner.after("/backups/target", &format!("do=unlock&{folder}&key={private}"));
    let id = quoted_after(&list, "name=\"backup\" value=\"").unwrap();
    let top = owner.page(&format!("/backups/target?{folder}&backup={id}"));
    let letter = link(&top, "aria-label=\"Download &quot;");
    assert_eq!(owner.page(&letter), "dear");
    assert!(
        owner.get(&letter).head["content-disposition"].to_str().unwrap().starts_with("attachment")
    );
    assert_eq!(owner.page(&download("path=empty")), "");
    assert_eq!(owner.get(&download("path=none")).status, 404);

    let url = format!("{}{}", site.url, link(&top, ">Download as tar"));
    world.run_ok("curl", &["-fsS", "-b", &owner.cookie, "-o", &world.text("all.tar"), &url]);
    world.run_ok("tar", &["-xf", &world.text("all.tar"), "-C", &world.text(".")]);
    world.run_ok("diff", &["-r", "--no-dereference", &world.text(&id), &site.mount.text("d")]);
    fs::remove_dir_all(at("d/sub")).unwrap();
    assert_has(
        &owner.page(&link(&top, "aria-label=\"Restore sub")),
        "name=\"to\" value=\"/d/sub\"",
    );

    assert_has(&client(&site, &volume, "admin").get(&letter).body, "These backups are encrypted");
    assert_eq!(client(&site, &volume, "operator").get(&letter).status, 403);

    let user = bound(&site, &volume);
    assert_eq!(user.get(&letter).status, 403);
    assert_eq!(user.get("/api/replication/status").json()["last_backup"]["path"], "");

    for part in fs::read_dir(world.path("usb/parts")).unwrap().map(|part| part.unwrap().path()) {
        if part.file_name().unwrap().to_str().unwrap().contains("-data.") {
            fs::write(part, "rot").unwrap();
        }
    }

    let damaged = owner.get(&download("path=large"));
    assert!(
        damaged.status >= 400 && damaged.body.contains("in no intact part"),
        "{}",
        damaged.body
    );
    assert_has(
        &owner.after("/backups/target", &format!("do=lock&{folder}")),
        "These backups are encrypted",
    );
}

#[test]
fn backup_pages_show_damage_and_absence_and_keep_no_rejected_folder() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let owner = owner(&site, &volume);
    fs::write(site.mount.path("letter"), "dear").unwrap();

    let rejected = format!("encryption=recipient&recipient=typo&folder={}", world.text("rejected"));
    assert_marked(&owner.post("/backups/new", &rejected), "recipient", "");
    assert!(!world.path("rejected").exists() && !owner.page("/backups").contains("rejected"));

    let folder = world.text("usb");
    let page = || owner.page(&format!("/backups/target?folder={folder}"));
    owner.after("/backups/new", &format!("encryption=none&folder={folder}"));
    world.run_ok("sh", &["-c", "for part in usb/parts/*-data.*; do echo rot >$part; done"]);
    let verified = owner.after("/backups/target", &format!("do=verify&folder={folder}"));
    assert_has(&verified, "Damage found in 1 of 1");
    assert_has(&page(), ">damaged<");

    fs::rename(&folder, world.path("unplugged")).unwrap();
    fs::create_dir(&folder).unwrap();
    assert_has(&page(), "Connect their disk");
    assert!(!page().contains("No backups yet"));
}

#[test]
fn forms_use_the_remembered_key_or_refuse_a_schedule() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let owner = owner(&site, &volume);
    let schedule = |folder: &str| format!("do=add&name=n&task=backup&every=1d&target={folder}");

    let locked = world.text("locked");
    let form = format!("folder={locked}&encryption=passphrase&passphrase=herons&repeated=herons");
    owner.after("/backups/new", &form);
    assert_marked(&owner.post("/backups", &schedule(&locked)), "target", &locked);

    let folder = world.text("usb");
    let form = format!("folder={folder}&encryption=recipient&recipient=");
    owner.after("/backups/new", &format!("{form}{}", world.make_identity("key")));
    assert_has(&owner.after("/backups/new", &form), ", encrypted.");
    assert!(!owner.after("/backups", &schedule(&folder)).contains(">not encrypted<"));
}
