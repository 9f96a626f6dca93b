//! Tests of the dashboard in a real browser.

mod add_backend;
mod forms;
mod history;
mod live;
mod pages;
mod transfers;

use std::fs;
use std::ops::Deref;
use std::path::PathBuf;

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Chromium, HttpMount, VIEWPORTS, Volume, World, wait_until};

/// Signs the browser in, as `cairn open` does.
fn enter(browser: &Chromium, volume: &Volume<'_>) {
    browser.open(volume.cairn(&["open"]).ok().stdout.trim());
    browser.wait_for("Recent events");
}

/// A browser that is signed in to a mounted volume.
struct Dashboard<'w> {
    browser: Chromium,
    site: HttpMount<'w>,
    downloads: PathBuf,
}

impl Deref for Dashboard<'_> {
    type Target = Chromium;

    fn deref(&self) -> &Chromium {
        &self.browser
    }
}

impl<'w> Dashboard<'w> {
    fn start(world: &World, volume: &Volume<'w>) -> Self {
        let browser = Chromium::start(world);
        let downloads = world.make_dir("downloads");
        browser.save_downloads_in(&downloads);
        browser.set_viewport(VIEWPORTS[0]);

        let site = HttpMount::new(volume);
        enter(&browser, volume);
        Self { browser, site, downloads }
    }

    fn visit(&self, path: &str) {
        self.open(&format!("{}{path}", self.site.url));
    }

    /// Returns the path of `name` in the mount.
    fn path(&self, name: &str) -> PathBuf {
        self.site.mount.path(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Clicks a link that downloads the file `name`, and returns the path of that.
    fn download(&self, css: &str, name: &str) -> PathBuf {
        let path = self.downloads.join(name);
        if path.exists() {
            fs::remove_file(&path).unwrap();
        }
        self.click(css);
        // The browser reserves the name with an empty file, and renames the download over that.
        let is_complete = || path.metadata().is_ok_and(|file| file.len() > 0);
        wait_until(&format!("{name} is downloaded"), is_complete);
        path
    }

    /// Checks that the page fits a desktop and a phone, and takes a screenshot of each.
    fn check_layout(&self, name: &str) {
        for viewport in [VIEWPORTS[2], VIEWPORTS[0]] {
            self.set_viewport(viewport);
            self.screenshot(&format!("{name}-{}", viewport.name));
            let excess = self.run("return document.documentElement.scrollWidth - innerWidth");
            assert!(
                excess.as_i64().unwrap() <= 0,
                "{name}-{}: {excess} px too wide",
                viewport.name
            );
        }
    }

    /// Stops the daemon's process until the result is dropped.
    fn freeze_daemon(&self) -> Frozen {
        let pid = self.site.mount.pid();
        kill_process(pid, Signal::STOP).unwrap();
        Frozen(pid)
    }
}

struct Frozen(Pid);

impl Drop for Frozen {
    fn drop(&mut self) {
        kill_process(self.0, Signal::CONT).unwrap();
    }
}

/// Returns the number of copies on a backend, or `None` if the volume has no such backend.
fn copies_on(volume: &Volume<'_>, id: &str) -> Option<u64> {
    let status = volume.status();
    let backends = status["backends"].as_array().unwrap();
    backends.iter().find(|backend| backend["id"] == id)?["copies"].as_u64()
}
