//! Policy rules and keep marks in a cluster.

use std::fs;

use super::site::{Site, await_file, write_synced};
use crate::support::{World, wait_until};

#[test]
fn worker_keeps_the_rule_and_the_mark_of_a_saved_file() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.backend = world.backend_url("shared");
    site.init();
    let a = site.mount("a", "master", &[]);
    write_synced(&a.path("thesis"), "first").unwrap();
    world.cairn(&["policy", "set", "max=7", &a.text("thesis")]).ok();
    write_synced(&a.path("ready"), "ready").unwrap();

    let b = site.join("b");
    await_file(&b, "ready", "ready");
    world.cairn(&["cache", "keep", &b.text("thesis")]).ok();
    write_synced(&a.path("new"), "second").unwrap();
    fs::rename(a.path("new"), a.path("thesis")).unwrap();
    write_synced(&a.path("ready"), "saved").unwrap();

    site.fail_over(a);
    await_file(&b, "thesis", "second");
    wait_until("the new leader has the rule", || {
        world.cairn(&["policy", "show", &b.text("thesis")]).stdout.contains("max=7")
    });
    assert!(site.cairn("b", &["cache", "ls"]).ok().stdout.contains("/thesis"));
}
