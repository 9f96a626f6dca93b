//! Tests of the dashboard's pages without JavaScript.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime};

use reqwest::Method;
use reqwest::header::LOCATION;
use serde_json::Value;

use crate::support::{HttpMount, HttpResponse, KuboDaemon, World, token, wait_until};

/// A signed-in client.
pub struct Browser<'s> {
    pub site: &'s HttpMount<'s>,
    pub cookie: String,
}

impl Browser<'_> {
    pub fn get(&self, path: &str) -> HttpResponse {
        self.site.ask(Method::GET, path, &[("cookie", &self.cookie)], "")
    }

    pub fn page(&self, path: &str) -> String {
        let got = self.get(path);
        assert_eq!(got.status, 200, "{path}: {}", got.body);
        got.body
    }

    pub fn post(&self, path: &str, form: &str) -> HttpResponse {
        let head = [
            ("cookie", self.cookie.as_str()),
            ("origin", self.site.url.as_str()),
            ("content-type", "application/x-www-form-urlencoded"),
        ];
        self.site.ask(Method::POST, path, &head, form)
    }

    /// Submits a form and returns the page that it redirects to, once its job has ended.
    pub fn after(&self, path: &str, form: &str) -> String {
        let got = self.post(path, form);
        assert_eq!(got.status, 303, "{path} {form}: {}", got.body);
        let mut page = String::new();
        wait_until("the job has ended", || {
            page = self.page(got.head[LOCATION].to_str().unwrap());
            !page.contains("In progress:")
        });
        page
    }

    /// Uploads an empty file named `name`, as a browser without JavaScript does.
    fn upload(&self, path: &str, name: &str) -> HttpResponse {
        let head = [
            ("cookie", self.cookie.as_str()),
            ("origin", self.site.url.as_str()),
            ("content-type", "multipart/form-data; boundary=x"),
        ];
        let part = format!("Content-Disposition: form-data; name=\"file\"; filename=\"{name}\"");
        self.site.ask(Method::POST, path, &head, &format!("--x\r\n{part}\r\n\r\n\r\n--x--\r\n"))
    }

    /// Returns the paths in a listing, following its pages.
    fn listing(&self, path: &str) -> Vec<String> {
        let page = self.page(path);
        let rows = page.split("<th scope=\"row\">").skip(1);
        let mut paths: Vec<String> = rows.map(|row| quoted_after(row, "?path=").unwrap()).collect();
        if let Some(next) = quoted_after(&page, "rel=\"next\" href=\"") {
            paths.extend(self.listing(&next.replace("&amp;", "&")));
        }
        paths
    }
}

/// Returns the text between `start` and the next quotation mark.
pub fn quoted_after(text: &str, start: &str) -> Option<String> {
    Some(text.split_once(start)?.1.split_once('"')?.0.to_owned())
}

#[track_caller]
pub fn assert_has(page: &str, text: &str) {
    let main = page.split_once("<main").map_or(page, |(_, main)| main);
    assert!(page.contains(text), "no `{text}` in {main}");
}

/// Asserts that the form came back with `value` in the field `name`, which is marked as invalid.
#[track_caller]
pub fn assert_marked(response: &HttpResponse, name: &str, value: &str) {
    assert_eq!(response.status, 400, "{}", response.body);
    assert_has(&response.body, &format!("id=\"{name}-error\""));
    let input = response.body.split_once(&format!("<input id=\"{name}\"")).unwrap().1;
    let input = input.split_once('>').unwrap().0;
    assert_has(input, "aria-invalid=\"true\"");
    assert_has(input, &format!("value=\"{value}\""));
}

#[test]
fn pages_render_without_scripts_and_respect_roles() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let viewer = Browser { site: &site, cookie: site.sign_in(&site.viewer) };
    let admin = token(&volume, "ann", "admin");
    let admin = Browser { site: &site, cookie: site.sign_in(&admin) };
    assert!(viewer.page("/").contains("There are no files yet"));
    assert!(viewer.page("/files").contains("This folder is empty"));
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
        "/snapshots",
        "/backups",
        "/versions",
        "/deleted",
        "/trash",
        "/backends",
        "/backends/b",
        "/backends/local",
        "/cluster",
        "/policies",
        "/policies/ignore",
        "/activity",
        "/events",
        "/events?severity=notice&since=1h",
        "/trends",
        "/trends?span=week",
        "/api",
    ] {
        let seen = viewer.page(path);
        let more = admin.page(path);
        for page in [&seen, &more] {
            assert!(page.contains("<h1") && page.len() < 200_000, "{path}");
            assert!(!page.contains(" style=") && !page.contains("<script>"), "{path}");
            assert!(!page.contains("<i>"), "{path}: names should be HTML-escaped");
        }
        assert!(!seen.contains("name=\"do\""), "{path} should offer a viewer no actions");
    }
    assert!(viewer.page("/files?name=FILE").contains("/d/&lt;i&gt;file"));

    for path in [
        "/add-backend",
        "/backends/b/remove",
        "/backends/b/drain",
        "/backups/new",
        "/files/folder",
        "/files/rename?path=d",
        "/files/delete?path=d",
    ] {
        assert_eq!(viewer.get(path).status, 403);
        admin.page(path);
    }

    for path in ["/backends/none", "/add-backend?kind=none", "/files?path=none"] {
        let got = admin.get(path);
        assert!(got.status == 404 && got.body.contains("Go to the overview"), "{path}");
    }
    assert_marked(&admin.get("/events?since=soon"), "since", "soon");
    assert_marked(&admin.get("/pins?min_size=huge"), "min_size", "huge");
    assert_marked(&admin.get("/pins?find=/none"), "find", "/none");
    assert!(!admin.page("/file?path=d").contains("block"));
    assert_has(&viewer.page("/"), "<dt>Fully copied</dt><dd>100%");

    volume.cairn(&["heal"]).ok();
    wait_until("the state is that of the command", || viewer.page("/").contains(">OK<"));
    assert_has(&viewer.page("/"), ">not encrypted<");
    assert_has(&viewer.page("/"), "Recovery check passed <time");

    // Pins are found by name and size, and link to their files.
    let link = format!("href=\"{file}\"");
    for path in ["/pins", "/pins?find=FILE", "/pins?find=more&min_size=9&max_size=1KB", &pin] {
        assert_has(&viewer.page(path), &link);
    }

    for path in ["/pins?min_size=10", "/pins?find=more&max_size=8", "/pins?find=big.bin"] {
        assert_has(&viewer.page(path), "No files match");
    }
    assert_eq!(viewer.get("/pins?find=d").head[LOCATION], "/pins?find=/d&");
    assert_has(&viewer.page("/events?subject=/d/%3Ci%3Efile%20%26%20more"), "Copy placed");
    assert_has(
        &viewer.page("/events"),
        "<span class=\"subject\">/d/&lt;i&gt;file &amp; more</span>",
    );

    wait_until("the trends count the file", || viewer.page("/trends").contains("Files: 1<"));
    assert_eq!(viewer.post("/activity", "do=pause").status, 403);
    assert_eq!(admin.post("/activity", "do=explode").status, 400);
    // HTTP requests are in the audit log, but not among the recent events.
    assert_has(&viewer.page("/events?kind=http_change"), "POST /activity");
    assert!(!viewer.page("/").contains("POST /") && !viewer.page("/events").contains("POST /"));

    // An empty queue does not hide missing copies.
    volume.cairn(&["policy", "set", "target=3"]).ok();
    wait_until("a copy is missing", || viewer.page("/").contains("Fully copied</dt><dd>0%"));
    assert!(!viewer.page("/activity").contains("every file has the copies"));
}

#[test]
fn forms_match_cli_and_report_outcome() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let cookie = site.sign_in(&token(&volume, "ann", "admin"));
    let admin = Browser { site: &site, cookie };
    fs::write(site.mount.path("file"), "some text").unwrap();
    volume.cairn(&["sync"]).ok();
    let pin = || volume.cairn(&["--json", "pin", "ls"]).ok().json()["pins"][0].clone();
    let cid = pin()["cid"].as_str().unwrap().to_owned();

    // Uploads also work without JavaScript.
    let sent = admin.upload("/files?path=", "empty");
    assert_eq!((sent.status, &sent.head[LOCATION]), (303, &"/files?path=".parse().unwrap()));
    assert!(admin.page("/files").contains("href=\"/file?path=empty\""));

    // Add a replica that the policy does not require.
    let has =
        |id: &str| pin()["copies"].as_array().unwrap().iter().any(|copy| copy["backend"] == id);
    let other = if has("b") { "c" } else { "b" };
    assert!(!has(other));

    let page = admin.after("/pins", &format!("back=/pins&cid={cid}&to={other}"));
    assert!(page.contains(&format!("Copied 1 file to {other}.")) && has(other), "{page}");
    assert!(!admin.page("/files").contains("3 of 2"));
    assert_has(&admin.page("/add-backend?kind=file"), "<select id=\"encrypt\"");
    assert!(admin.after("/pins", &format!("cid={cid}&do=verify")).contains("Checked"));
    assert_has(&admin.after("/pins", "do=verify"), "selected");

    // A snapshot does not rename a pin, and keeps its copies.
    admin.after("/snapshots", "do=create&name=held");
    assert_has(&admin.page("/pins"), ">/file</a> <a class=\"pin\"");

    let held = admin.post("/pins", &format!("cid={cid}&do=unpin")).body;
    assert!(held.contains("a snapshot") && !held.contains("Copies that will be"), "{held}");
    admin.after("/snapshots", "do=delete&snapshot=held");
    wait_until("the snapshot releases the pin", || pin()["files"] == 1);

    // Unpinning shows its effect and changes nothing until it is confirmed.
    let preview = admin.post("/pins", &format!("cid={cid}&do=unpin")).body;
    for text in ["Unpin 1 file?", "Copies that will be released", ">/file</a>", "confirm_unpin"] {
        assert_has(&preview, text);
    }
    assert_eq!(pin()["target"], 2);
    assert_has(&admin.after("/pins", &format!("cid={cid}&do=confirm_unpin")), "Unpinned 1 file");
    assert_eq!(pin()["target"], 1);
    admin.after("/file?path=file", "do=policy&confirmed=yes&text=");

    // Preview policy settings before applying them.
    let settings = "min=1&target=3&max=3&level=QUORUM&wait_on=close&on_degraded=queue&\
                    distinct=device&strategy=balanced&exclude=b";
    let looked = admin.post("/policies", &format!("do=preview&{settings}"));
    assert!(looked.status == 200 && looked.body.contains("Below target"), "{}", looked.body);
    assert!(looked.body.contains("value=\"3\""), "the form should keep the selected values");
    assert!(volume.status()["policy"].as_str().unwrap().contains("target=2"));

    let unordered = settings.replace("max=3", "max=2");
    assert_marked(&admin.post("/policies", &format!("do=apply&{unordered}")), "max", "2");
    assert_has(
        &admin.after("/policies", &format!("do=apply&confirmed=yes&{settings}")),
        "Set the volume's policy",
    );
    assert!(volume.status()["policy"].as_str().unwrap().contains("target=3"));

    // Change the replica maintenance settings.
    let kept = |grace: &str| {
        let times = [
            ("grace_s", grace),
            ("check_interval_s", "15m"),
            ("probe_interval_s", "5m"),
            ("retry_interval_s", "5s"),
            ("scrub_days", "30"),
            ("scrub_bytes_per_second", "64.0 mib/s"),
            ("sample_contents", "1,000"),
            ("proof_age_s", "1day"),
            ("dedup_proof_s", "7days"),
            ("collect_interval_s", "1day"),
            ("collect_grace_s", "1day"),
        ];

        let times = times.map(|(name, value)| format!("&replication.{name}={value}")).concat();
        format!(
            "do=settings&replication.automatic=false{times}&capacity.alarm_bytes=2TB&\
             capacity.local_alarm_bytes=100GB&capacity.cost_ceiling="
        )
    };

    let refused = admin.post("/policies", &kept("soon"));
    assert_marked(&refused, "replication.grace_s", "soon");
    assert_has(&refused.body, "value=\"2TB\"");

    let refused = admin.post("/policies", "do=settings&replication.scrub_days=soon");
    assert_marked(&refused, "replication.scrub_days", "soon");

    let refused = admin.post("/policies", "do=settings&replication.probe_interval_s=0s");
    assert_marked(&refused, "replication.probe_interval_s", "0s");
    assert!(!refused.body.contains("cairn.toml:"), "{}", refused.body);
    assert_has(&admin.after("/policies", &kept("1200")), "Saved the settings.");
    assert!(admin.page("/policies").contains("value=\"20m\""));
    assert!(admin.page("/").contains("manual repair"));
    assert_eq!(volume.status()["capacity"]["alarm_bytes"], 2_000_000_000_000_u64);

    admin.after("/policies", &kept("20m").replace("automatic=false", "automatic=true"));
    assert_marked(&admin.post("/policies", "do=define&name=archive&text=min%3D9"), "text", "min=9");
    assert_marked(
        &admin.post("/file?path=file", "do=policy&confirmed=yes&text=min%3Dx"),
        "text",
        "min=x",
    );
    admin.after("/policies", "do=define&name=archive&text=min%3D1");
    admin.after("/file?path=file", "do=policy&confirmed=yes&text=archive");
    assert!(admin.page("/file?path=file").contains("archive"));
    assert!(admin.after("/policies", "do=remove&name=archive").contains("is used by"));

    // Add a backend, simulate its loss, and remove it.
    let place = world.path("new place");
    let add =
        |action: &str| format!("do={action}&kind=file&id=d&domain=d&place={}", place.display());
    let tested = admin.post("/add-backend", &add("test"));
    assert!(tested.status == 200 && tested.body.contains("passed all"), "{}", tested.body);
    assert!(!place.exists(), "a test should leave nothing behind");
    assert!(tested.body.contains("new place"), "the form should keep the entered text");
    assert!(admin.after("/add-backend", &add("add")).contains("/backends/d"));
    assert_marked(&admin.post("/backends/d", "do=set&domain=d&alarm=lots"), "alarm", "lots");
    assert_has(
        &admin.after("/backends/d", "do=set&tier=cellar&domain=d"),
        "Changed tier of the backend d",
    );
    assert!(admin.page("/backends/d").contains("value=\"cellar\""));
    assert!(admin.after("/backends", "do=loss&id=b&id=d").contains("Permanently lost"));

    let preview = admin.post("/backends", "do=drain&id=c&id=d").body;
    assert!(preview.contains("Drain c, d?") && preview.contains("c holds"), "{preview}");
    assert!(!admin.page("/backends").contains(">draining<"));
    assert_has(&admin.after("/backends", "do=confirm_drain&id=d"), ">draining<");
    assert_has(&admin.after("/backends/d", "do=remove&force=1"), "Removed the backend d.");

    let same_disk = format!("do=add&kind=file&id=e&place={}", world.path("e").display());
    assert_has(&admin.after("/add-backend", &same_disk), "on the same device");

    // Each further backend gets every file, so `max` must allow for them.
    volume.cairn(&["policy", "set", "max=9"]).ok();

    // The address field reads what the command line reads.
    let typed = format!("do=add&kind=file&id=f&place={}?domain=attic", world.path("f").display());
    assert_has(&admin.after("/add-backend", &typed), "<div>attic</div>");
    assert!(world.path("f").is_dir());

    // No ID hides a backend's page.
    let named_add = format!("do=add&kind=file&id=add&place={}", world.path("g").display());
    admin.after("/add-backend", &named_add);
    assert_has(&admin.page("/backends/add"), "<h1>add</h1>");

    let unmounted = world.path("no/such/disk");
    for place in [unmounted.to_str().unwrap(), "~ann/x", "ftp://disk/x"] {
        let refused = admin.post("/add-backend", &format!("do=add&kind=file&place={place}"));
        assert_marked(&refused, "place", place);
    }

    let bad = admin.post("/add-backend", "do=add&kind=s3&place=bucket&auth=secret");
    assert_marked(&bad, "auth", "secret");
    assert_marked(&admin.post("/add-backend", "do=add&kind=azblob&place=box"), "account", "");
    assert!(admin.after("/activity", "do=pause").contains("replication queue is paused"));
    admin.after("/activity", "do=resume");
    let status: Value = volume.status();
    assert_eq!(status["queue"]["paused"], false);
}

#[test]
fn files_are_sorted_edited_and_restored() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2,wait_on=fsync");
    let site = HttpMount::new(&volume);
    let at = |path: &str| site.mount.path(path);
    let admin = Browser { site: &site, cookie: site.sign_in(&token(&volume, "ann", "admin")) };

    // The directory spans two pages, and its creation order matches no sort order.
    fs::create_dir_all(at("many/z")).unwrap();
    for number in (0..110).map(|step| step * 7 % 110) {
        let file = fs::File::create(at(&format!("many/f{number}"))).unwrap();
        file.set_len(110 - number).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(number)).unwrap();
    }

    let up: Vec<String> = (0..110).map(|number| format!("many/f{number}")).collect();
    let down: Vec<String> = up.iter().rev().cloned().collect();
    for (sort, files) in
        [("", &up), ("-name", &down), ("-size", &up), ("size", &down), ("-modified", &down)]
    {
        let listed = admin.listing(&format!("/files?path=many&sort={sort}"));
        assert_eq!((listed[0].as_str(), &listed[1..]), ("many/z", &files[..]), "{sort}");
    }

    // Create a folder and move a file into it, which the mount sees at once.
    fs::write(at("a.txt"), "text").unwrap();
    assert!(!at("new").exists());
    assert_has(&admin.after("/files/folder?path=", "name=new"), "Created the folder /new.");
    assert_marked(&admin.post("/files/folder?path=", "name=new"), "name", "new");
    assert_marked(&admin.post("/files/folder?path=", "name=x/y"), "name", "x/y");

    let rename = |form: &str| admin.post("/files/rename?path=a.txt", form);
    assert_marked(&rename("name=a.txt&folder=/none"), "folder", "/none");
    assert_marked(&rename("name=f1&folder=/many"), "name", "f1");
    assert_marked(&admin.post("/files/rename?path=many", "folder=/many/z"), "folder", "/many/z");

    let renamed = admin.after("/files/rename?path=a.txt", "name=b.txt&folder=/new/");
    assert_has(&renamed, "Renamed /a.txt to /new/b.txt.");
    assert!(!at("a.txt").exists());
    assert_eq!(fs::read_to_string(at("new/b.txt")).unwrap(), "text");
    assert_has(&admin.page("/events?subject=a.txt"), "rename to /new/b.txt");
    // An upload replaces a file only on request.
    assert_has(&admin.after("/snapshots", "do=create&name=before&folder=/new"), "(1 file,");
    assert_marked(&admin.post("/snapshots", "do=create&name=before"), "name", "before");
    assert_marked(&admin.post("/snapshots", "do=create&folder=/none"), "folder", "/none");

    let refused = admin.upload("/files?path=new", "b.txt");
    assert!(refused.status == 400 && !refused.body.contains("ETag"), "{}", refused.body);
    assert_eq!(admin.upload("/files?path=new&replace=true", "b.txt").status, 303);
    assert_eq!(fs::read_to_string(at("new/b.txt")).unwrap(), "");
    // The snapshot has the old version.
    assert_eq!(admin.listing("/files?path=.snapshots/before"), [".snapshots/before/b.txt"]);

    let restore = |form: &str| admin.post("/restore", &format!("do=copy&at=before&{form}"));
    assert_marked(&restore("path=new&to=/new"), "to", "/new");
    assert_eq!(restore("path=new/none&to=/old").status, 404);
    assert_eq!(restore("path=new/b.txt&to=/old").status, 303);
    assert_eq!(fs::read_to_string(at("old")).unwrap(), "text");
    assert_has(&admin.after("/snapshots", "do=delete&snapshot=before"), "No snapshots yet");

    // Only an admin can edit, from the dashboard's origin and with the permissions of its user.
    let operator = Browser { site: &site, cookie: site.sign_in(&token(&volume, "op", "operator")) };
    for path in ["/files/folder?path=", "/files/rename?path=old", "/files/delete?path=old"] {
        assert_eq!(operator.post(path, "do=delete&name=x").status, 403, "{path}");
        let foreign = [("cookie", admin.cookie.as_str()), ("origin", "http://other.example")];
        assert_eq!(
            site.ask(Method::POST, path, &foreign, "do=delete&name=x").status,
            403,
            "{path}"
        );
    }

    let words = ["--json", "token", "create", "n", "--role", "admin", "--user", "nobody"];
    let user = volume.cairn(&words).ok().json();
    let user = Browser { site: &site, cookie: site.sign_in(user["token"].as_str().unwrap()) };
    assert!(!user.page("/files").contains("href=\"/pins\""), "no link should lead to a refusal");

    fs::set_permissions(at("new"), fs::Permissions::from_mode(0o777)).unwrap();
    fs::create_dir(at("new/theirs")).unwrap();
    fs::write(at("new/theirs/kept"), "").unwrap();
    assert_has(&user.after("/files/folder?path=new", "name=mine"), "Created the folder");
    assert_marked(&user.post("/files/folder?path=many", "name=mine"), "name", "mine");
    assert_marked(&user.post("/files/rename?path=old", "folder=/new"), "folder", "/new");
    assert_marked(&user.post("/files/rename?path=new/mine", "folder=/many"), "folder", "/many");
    assert_has(
        &user.after("/files/delete?path=new/theirs", "do=delete_all"),
        "lacks write permission",
    );
    assert!(at("new/theirs/kept").exists() && at("old").exists());
    assert_has(&user.after("/files/delete?path=new/mine", "do=delete"), "Deleted /new/mine.");
    // Deleting asks first, and removes a folder's contents only if the question named them.
    assert_has(&admin.page("/files/delete?path=many"), "contains 111 entries");
    assert_has(&admin.after("/files/delete?path=many", "do=delete"), "not empty");
    assert_has(&admin.after("/files/delete?path=many", "do=delete_all"), "and 111 entries in it");
    assert!(!at("many").exists());
}

#[test]
fn backups_are_scheduled_browsed_and_restored() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    // The page names only the last point of each version.
    volume.disable_burst_points();

    let site = HttpMount::new(&volume);
    let viewer = Browser { site: &site, cookie: site.sign_in(&site.viewer) };
    let admin = Browser { site: &site, cookie: site.sign_in(&token(&volume, "ann", "admin")) };
    let read = |path: &str| fs::read_to_string(site.mount.path(path)).unwrap();
    fs::create_dir(site.mount.path("a%41 & b")).unwrap();
    fs::write(site.mount.path("a%41 & b/<i>"), "first").unwrap();
    let add = |form: &str| admin.post("/backups", &format!("do=add&every=1d&{form}"));
    assert_marked(&add("name=usb&task=backup&target=usb"), "target", "usb");
    assert_marked(&add("name=daily&task=snapshot&at=25:00"), "at", "25:00");
    assert_marked(&add("name=daily&task=snapshot&keep_daily=many"), "keep_daily", "many");

    let folder = format!("backup.folders={}", world.make_dir("backups").display());
    volume.cairn(&["config", "set", &folder]).ok();
    for form in ["name=usb&task=backup&target=usb&keep_daily=7", "name=daily&task=snapshot"] {
        assert_eq!(add(form).status, 303);
    }
    wait_until("both schedules have run", || viewer.page("/backups").matches(">ok<").count() == 4);
    assert_eq!(viewer.post("/backups", "do=delete&schedule=usb").status, 403);

    let follow = |page: &str, before: &str| {
        let link = page.split_once(before).unwrap().0.rsplit_once("href=\"").unwrap().1;
        admin.page(&link.split_once('"').unwrap().0.replace("&amp;", "&"))
    };

    let backups = admin.page("/backups/target?schedule=usb");
    let id = quoted_after(&backups, "name=\"backup\" value=\"").unwrap();
    let top = admin.page(&format!("/backups/target?schedule=usb&backup={id}"));
    let form = follow(&follow(&top, ">a%41 &amp; b/<"), "aria-label=\"Restore &lt;i&gt;");
    let path = quoted_after(&form, "name=\"path\" value=\"").unwrap().replace('%', "%25");
    let restore = format!("do=copy&at={id}&path={path}&to=back");
    assert_has(&admin.after("/restore", &restore), "1 file");
    assert_eq!(read("back"), "first");
    assert_marked(&admin.post("/restore", &restore), "to", "back");
    assert_has(
        &admin.after("/backups/target", "do=verify&folder=usb"),
        "No damage found in 1 of 1",
    );

    fs::write(site.mount.path("a%41 & b/<i>"), "second").unwrap();
    let file = admin.page("/versions?path=a%2541%20%26%20b/%3Ci%3E");
    assert_has(&follow(&file, "aria-label=\"Restore daily-1"), "as of daily-1");
    assert_has(
        &admin.after("/restore", &format!("do=restore&path={path}&at=daily-1&to=")),
        ": 1 file",
    );
    assert_eq!(read("a%41 & b/<i>"), "first");
    assert_has(&admin.after("/snapshots", "do=hold&snapshot=daily-1"), "daily-1&quot; is held");
}

#[test]
fn publishing_kubo_gives_a_public_link() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let volume = world.volume(&[], "min=2,target=2");
    let site = HttpMount::new(&volume);
    let viewer = Browser { site: &site, cookie: site.sign_in(&site.viewer) };
    let url = format!("{}?id=node&domain=node&public=1", kubo.url("site"));
    volume.cairn(&["backend", "add", &url]).ok();
    fs::write(site.mount.path("file"), "some text").unwrap();
    volume.cairn(&["sync"]).ok();
    wait_until("the node has a copy", || viewer.page("/file?path=file").contains("2 of 2"));
    assert_has(&viewer.page("/file?path=file"), "Public link");
}

#[test]
fn removable_disk_is_ejected() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    volume.cairn(&["backend", "set", "b", "removable=1"]).ok();
    let site = HttpMount::new(&volume);
    let admin = Browser { site: &site, cookie: site.sign_in(&token(&volume, "ann", "admin")) };
    assert_has(&admin.page("/backends/b"), "value=\"eject\"");
    assert_has(&admin.after("/backends/b", "do=eject"), "Ejected the backend b.");
    wait_until("the disk is offline", || admin.page("/backends").contains(">offline<"));
    assert_has(&admin.after("/backends/b", "do=undo_eject"), "b is in use again.");
}
