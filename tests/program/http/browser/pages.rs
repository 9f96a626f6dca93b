//! The layout and accessibility of every page, and the main tasks on them.

use std::fs;

use serde_json::{Value, json};

use super::{copies_on, enter};
use crate::http::dashboard_restores::restore_point;
use crate::support::{Chromium, HttpMount, VIEWPORTS, World, installed, wait_until};

/// A file name too long for any column.
const LONG: &str = "minutes of the general assembly of the society for the care of very long file names, \
                    second_revised_and_corrected_edition_without_a_single_place_to_break.pdf";

/// Returns the source of axe-core, the accessibility checker.
fn rules() -> String {
    fs::read_to_string(installed("npm/node_modules/axe-core/axe.min.js")).unwrap()
}

#[test]
fn pages_are_accessible_on_desktop_dark_and_mobile() {
    let world = World::mountable();
    let rules = rules();
    let browser = Chromium::start(&world);
    let volume = world.volume(&["b", "a-backend-whose-name-is-rather-long"], "min=2,target=3");
    let site = HttpMount::new(&volume);
    fs::create_dir_all(site.mount.path("a/b")).unwrap();
    fs::write(site.mount.path(LONG), "some text").unwrap();
    for number in 0..30 {
        fs::write(site.mount.path(&format!("a/b/{number}.txt")), format!("{number}")).unwrap();
    }

    volume.cairn(&["sync"]).ok();
    volume.cairn(&["snapshot", "create", "monday"]).ok();
    let pin = volume.cairn(&["--json", "pin", "ls"]).ok().json();
    let pin = format!("/pins/{}", pin["pins"][0]["cid"].as_str().unwrap());
    restore_point(&volume, "daily");
    fs::remove_file(site.mount.path("a/b/7.txt")).unwrap();
    enter(&browser, &volume);

    let file = format!("/file?path={}", LONG.replace(' ', "%20"));
    let pages = [
        ("overview", "/"),
        ("files", "/files"),
        ("found", "/files?name=txt"),
        ("file", &file),
        ("directory", "/file?path=a"),
        ("rename", "/files/rename?path=a/b"),
        ("delete", "/files/delete?path=a/b"),
        ("pins", "/pins"),
        ("invalid", "/pins?min_size=huge"),
        ("snapshots", "/snapshots"),
        ("backups", "/backups"),
        ("versions", "/versions?path=a"),
        ("deleted", "/deleted"),
        ("past", "/past?at=monday"),
        ("restore", "/restore?path=a&at=monday"),
        ("backup", "/backups/new"),
        ("drain", "/backends/b/drain"),
        ("pin", &pin),
        ("backends", "/backends"),
        ("backend", "/backends/b"),
        ("removal", "/backends/b/remove"),
        ("move", "/move"),
        ("rebalance", "/move?do=rebalance"),
        ("trash", "/trash"),
        ("kinds", "/add-backend"),
        ("form", "/add-backend?kind=s3"),
        ("cluster", "/cluster"),
        ("policies", "/policies"),
        ("ignore", "/policies/ignore"),
        ("activity", "/activity"),
        ("events", "/events"),
        ("trends", "/trends"),
        ("api", "/api"),
        ("problem", "/backends/none"),
    ];

    let mut wrong = Vec::new();
    for viewport in VIEWPORTS {
        browser.set_viewport(viewport);
        for (name, path) in pages {
            let at = format!("{name}-{}", viewport.name);
            browser.open(&format!("{}{path}", site.url));
            browser.screenshot(&at);
            let wide = browser.run("return document.documentElement.scrollWidth - innerWidth");
            if wide.as_i64().unwrap() > 0 {
                wrong.push(format!("{at}: {wide} px wider than its window"));
            }

            let clipped = "return [...document.querySelectorAll('header nav a')]
                .some((link) => link.getBoundingClientRect().right > innerWidth)";
            if browser.run(clipped) == true {
                wrong.push(format!("{at}: a navigation link is off the screen"));
            }

            // A link within a sentence is exempt, as in WCAG 2.5.5.
            let small = "return [...document.querySelectorAll('button, .button, nav a, summary, select, td > div > a')]
                .filter((control) => control.checkVisibility() && control.getBoundingClientRect().height < 44)
                .map((control) => control.outerHTML).join()";
            if viewport.name == "phone" && browser.run(small) != "" {
                wrong.push(format!("{at}: too small for a finger: {}", browser.run(small)));
            }

            // Dark mode changes only colours, and the phone viewport only layout.
            let asked = match viewport.name {
                "light" => json!({}),
                "dark" => json!({ "runOnly": ["color-contrast"] }),
                _ => continue,
            };
            let broken = browser.run_async(&format!(
                "const done = arguments[arguments.length - 1]; {rules};
                 axe.run(document, {asked}).then((found) => done(found.violations.map((one) =>
                     `${{one.id}} (${{one.impact}}): ${{one.nodes[0].html}} ${{one.nodes[0].failureSummary}}`)), (error) => done([String(error)]))"
            ));
            let broken = broken.as_array().unwrap().iter().filter_map(Value::as_str);
            wrong.extend(broken.map(|one| format!("{at}: {one}")));
        }
    }
    assert!(wrong.is_empty(), "{} faults:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn deleted_file_is_restored_in_three_clicks() {
    let world = World::mountable();
    let browser = Chromium::start(&world);
    let volume = world.volume(&["b"], "min=2,target=2");
    let site = HttpMount::new(&volume);
    let viewports = [VIEWPORTS[0], VIEWPORTS[2]];
    let path = |name: &str| site.mount.path(&format!("docs/thesis/{name}.tex"));
    fs::create_dir_all(site.mount.path("docs/thesis")).unwrap();
    viewports.iter().for_each(|one| fs::write(path(one.name), one.name).unwrap());
    viewports.iter().for_each(|one| fs::remove_file(path(one.name)).unwrap());

    for viewport in viewports {
        let name = viewport.name;
        browser.set_viewport(viewport);
        enter(&browser, &volume);
        let rows = "return new Set([...document.querySelectorAll('header nav a')].map((tab) => tab.offsetTop)).size";
        assert_eq!(browser.run(rows), 1, "the tabs should fit on one row");

        browser.click("main a[href='/deleted']");
        browser.wait_for(&format!("{name}.tex"));
        browser.click(&format!("a[aria-label='Restore /docs/thesis/{name}.tex']"));
        browser.wait_for("Brought back: 1 file");
        browser.click("button[value=restore]");
        browser.wait_for("Restored /docs/thesis");
        assert_eq!(fs::read_to_string(path(name)).unwrap(), name);
    }

    browser.devtools("Emulation.setTimezoneOverride", &json!({ "timezoneId": "Asia/Kolkata" }));
    browser.open(&format!("{}/files", site.url));
    browser.wait_for("+05:30");
    browser.click("#at option:last-child");
    browser.click(".picker button");
    browser.wait_for("This is the folder as of");
}

#[test]
fn browser_uploads_replicates_and_shows_outage() {
    let world = World::mountable();
    let browser = Chromium::start(&world);
    let volume = world.volume(&["b", "c"], "min=1,target=2");
    volume.probe_often();
    let site = HttpMount::new(&volume);
    let open = |path: &str| browser.open(&format!("{}{path}", site.url));
    enter(&browser, &volume);
    assert!(browser.text().contains("There are no files yet"));

    // The page reports the progress of its uploads.
    open("/files");
    let sent = world.path("holiday.txt");
    fs::write(&sent, "sun and sea").unwrap();
    browser.write("#chosen", sent.to_str().unwrap());
    browser.wait_for("holiday.txt: uploaded");
    wait_until("the file is listed", || {
        browser
            .run("return document.querySelector('#entries').innerText")
            .as_str()
            .unwrap()
            .contains("holiday.txt")
    });
    assert_eq!(fs::read_to_string(site.mount.path("holiday.txt")).unwrap(), "sun and sea");

    // An existing file is replaced only on request.
    fs::write(&sent, "rain").unwrap();
    browser.write("#chosen", sent.to_str().unwrap());
    browser.wait_for("already exists");
    browser.click("#sent button");
    browser.wait_for("holiday.txt: replaced");
    assert_eq!(fs::read_to_string(site.mount.path("holiday.txt")).unwrap(), "rain");

    // A large file is uploaded in chunks.
    let large: Vec<u8> = (0..40_000_000u32).map(|n| (n >> 7) as u8).collect();
    fs::write(world.path("film é.bin"), &large).unwrap();
    browser.write("#chosen", world.path("film é.bin").to_str().unwrap());
    browser.wait_for("film é.bin: uploaded");
    assert!(fs::read(site.mount.path("film é.bin")).unwrap() == large);
    fs::remove_file(site.mount.path("film é.bin")).unwrap();

    // Drag a row onto the backend that has no replica.
    let copies = || {
        let pin = volume.cairn(&["--json", "pin", "ls"]).ok().json()["pins"][0].clone();
        let all = pin["copies"].as_array().unwrap().iter();
        all.filter_map(|copy| copy["backend"].as_str().map(str::to_owned)).collect::<Vec<_>>()
    };

    let other = if copies().contains(&"b".to_owned()) { "c" } else { "b" };
    open("/pins");
    browser.run(&format!(
        "const row = document.querySelector('tr[data-cid]');
         const place = document.querySelector('[data-drop][value=\"{other}\"]');
         const dataTransfer = new DataTransfer();
         for (const [at, type] of [[row, 'dragstart'], [place, 'dragover'], [place, 'drop']]) {{
             at.dispatchEvent(new DragEvent(type, {{ bubbles: true, cancelable: true, dataTransfer }}));
         }}"
    ));

    browser.wait_for("Copied 1 file to");
    assert!(copies().contains(&other.to_owned()));

    // The page updates by itself when a disk is disconnected and reconnected.
    open("/backends");
    fs::rename(world.path("b"), world.path("gone")).unwrap();
    browser.wait_for("unreachable");
    open("/files");
    browser.wait_for("b unreachable");
    fs::rename(world.path("gone"), world.path("b")).unwrap();
    open("/backends/b");
    browser.click("button[value=recover]");
    browser.wait_for("b is in service");
    open("/backends");
    wait_until("the backend is up", || !browser.text().contains("unreachable"));

    // Times are in the browser's zone.
    browser.devtools("Emulation.setTimezoneOverride", &json!({ "timezoneId": "Asia/Kolkata" }));
    open("/events");
    browser.wait_for("+05:30");
    assert!(!browser.text().contains("UTC"));
}

#[test]
fn browser_edits_settings_bulk_copies_and_drains() {
    let world = World::mountable();
    let browser = Chromium::start(&world);
    let volume = world.volume(&["b", "c"], "min=1,target=2,max=3,prefer=b");
    let site = HttpMount::new(&volume);
    let open = |path: &str| browser.open(&format!("{}{path}", site.url));
    let copies = |id: &str| copies_on(&volume, id);

    for number in 0..5 {
        fs::write(site.mount.path(&number.to_string()), number.to_string()).unwrap();
    }

    volume.cairn(&["sync"]).ok();
    assert_eq!((copies("b"), copies("c")), (Some(5), Some(0)));
    enter(&browser, &volume);
    open("/policies");
    browser.click("[name='replication.automatic'] option[value=false]");
    browser.click("button[value=settings]");
    wait_until("the setting is saved", || volume.status()["queue"]["automatic"] == false);
    open("/pins");
    browser.click("[data-all] input");
    browser.click("[data-drop][value=c]");
    browser.wait_for("Copied 5 files to c.");
    assert_eq!(copies("c"), Some(5));

    open("/backends/b");
    browser.click("a[href$=drain]");
    browser.wait_for("b holds 5 copies");
    browser.click("button[value=confirm_drain]");
    wait_until("the backend is drained", || copies("b") == Some(0));
    open("/backends/b/remove");
    browser.click("button[value=remove]");
    wait_until("the backend is removed", || copies("b").is_none());
    assert_eq!(fs::read_to_string(site.mount.path("4")).unwrap(), "4");
}

#[test]
fn ui_works_by_keyboard_and_without_scripts() {
    let world = World::mountable();
    let browser = Chromium::start(&world);
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    enter(&browser, &volume);
    let tab = "\u{e004}";
    let enter_key = "\u{e007}";
    browser.press(&[tab]);
    assert_eq!(browser.run("return document.activeElement.className"), "skip");
    browser.press(&[enter_key]);
    assert_eq!(browser.run("return document.activeElement.id"), "main");

    // Tab from the top of the page to the button that pauses the queue.
    browser.open(&format!("{}/activity", site.url));
    let mut seen = Vec::new();
    while browser.run("return document.activeElement.value") != "pause" {
        browser.press(&[tab]);
        seen.push(browser.run("return document.activeElement.outerHTML"));
        assert!(seen.len() < 40, "the keyboard focus should reach the control: {seen:#?}");
    }

    browser.press(&[enter_key]);
    browser.wait_for("replication queue is paused");
    browser.devtools("Emulation.setScriptExecutionDisabled", &json!({ "value": true }));
    browser.open(&format!("{}/activity", site.url));
    browser.click("button[value=resume]");
    wait_until("the queue resumes", || volume.status()["queue"]["paused"] == false);
}

#[test]
fn overview_names_the_folder_and_waits_calmly_for_its_disk() {
    let world = World::mountable();
    let browser = Chromium::start(&world);
    let volume = world.volume_on(&[world.backend_url("usb") + "&removable=1"], "min=2,target=2");
    let mount = volume.mount();
    fs::write(mount.path("first"), "on the disk").unwrap();
    volume.cairn(&["backend", "eject", "usb"]).ok();
    fs::write(mount.path("second"), "only here").unwrap();
    wait_until("the file is counted", || volume.status()["safety"]["awaits_disk"] == true);

    // No server was running.
    enter(&browser, &volume);
    assert_eq!(browser.run("return document.title"), "Overview · mnt · Cairn");

    let state = browser.run("return document.querySelector('#state').innerText");
    let state = state.as_str().unwrap();
    assert!(
        state.contains("Waiting for a disk") && state.contains("Disk “usb” restores"),
        "{state}"
    );
    assert_eq!(
        browser.run("return document.querySelectorAll('#state .bad, #pins .dot.bad').length"),
        0
    );

    for viewport in VIEWPORTS {
        browser.set_viewport(viewport);
        browser.screenshot(&format!("waiting-{}", viewport.name));
        let excess = browser.run("return document.documentElement.scrollWidth - innerWidth");
        assert!(excess.as_i64().unwrap() <= 0, "{}: {excess} px too wide", viewport.name);
    }

    let text = volume.cairn(&["status", "--check"]).fails(4, &[]).stdout;
    assert!(
        text.starts_with("state       waiting for a disk\n") && text.contains("\nwhole "),
        "{text}"
    );
    assert!(!text.contains("\npins") && !text.contains("min="), "{text}");
}
