//! The requests of a follower that nobody uses.

use std::fs::File;

use crate::cluster::site::{await_file, write_synced};
use crate::support::{Proxy, S3Server, World, wait_until};

#[test]
fn idle_follower_polls_less_unless_told_or_used() {
    let world = World::mountable();
    let s3 = S3Server::start(&world);
    let volume = world.volume_on(&[s3.url("p", "&id=s3")], "min=2,target=2");
    let writer = volume.mount();
    write_synced(&writer.path("file"), "old").unwrap();
    volume.cairn(&["checkpoint", "--now"]).ok();

    let follow = |name: &str, more: &[&str]| {
        let proxy = Proxy::counting(s3.port());
        let url = s3.url_by(proxy.port(), "p", "&id=s3");
        let (mount, _) = world.folder(name).mount_apart(&[&["--follow", &url], more].concat());
        await_file(&mount, "file", "old");
        (mount, proxy)
    };
    let followers = [follow("idle", &[]), follow("told", &["--poll", "2s"]), follow("used", &[])];
    let _open = File::open(followers[2].0.path("file")).unwrap();

    let requests = || followers.each_ref().map(|(_, proxy)| proxy.methods().values().sum::<u64>());
    let before = requests();
    wait_until("the others have made half as many requests again", || {
        let now = requests();
        let [idle, told, used] = [0, 1, 2].map(|number| now[number] - before[number]);
        told.min(used) >= (idle * 3 / 2).max(30)
    });

    // The lag shows the longer pauses, which are no fault.
    wait_until("the lag exceeds the usual interval", || {
        let status = world.folder("idle").status();
        assert_eq!(status["state"], "ok", "{status}");
        status["safety"]["following"]["lag_ms"].as_u64().unwrap() > 3000
    });
    write_synced(&writer.path("file"), "new").unwrap();
    await_file(&followers[0].0, "file", "new");
}
