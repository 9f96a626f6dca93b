//! The command that follows a mass change undoes that change and nothing else.

use std::fs;

use super::History;
use crate::support::{World, wait_until};

/// Waits until a restore point has `text` at `path`.
fn await_point_with(history: &History<'_>, path: &str, text: &str) {
    wait_until("a point has the file", || {
        let mut points =
            fs::read_dir(history.mount.path(".restore-points")).into_iter().flatten().flatten();
        points.any(|point| {
            fs::read_to_string(point.path().join(path)).is_ok_and(|saved| saved == text)
        })
    });
}

/// Returns the arguments of the command in the warning of a mass change.
fn await_command(history: &History<'_>) -> String {
    let mut command = None;
    wait_until("the change is reported", || {
        let events = history.volume.cairn(&["events", "--kind", "mass_change"]).ok().stdout;
        command =
            events.lines().find_map(|line| Some(line.split_once("run: cairn ")?.1.to_owned()));
        command.is_some()
    });
    command.unwrap()
}

#[test]
fn printed_command_keeps_the_work_before_and_after_a_deletion() {
    let world = World::mountable();
    let history = History::new(&world);
    (0..60).for_each(|n| history.write(&format!("photos/{n}"), &format!("photo {n}")));
    (0..40).for_each(|n| history.write(&format!("thesis/{n}"), &format!("draft {n}")));
    await_point_with(&history, "thesis/39", "draft 39");
    for path in ["thesis/1", "photos/1"] {
        history.write(path, "edited");
        await_point_with(&history, path, "edited");
    }

    fs::remove_dir_all(history.mount.path("photos")).unwrap();
    let command = await_command(&history);
    history.write("thesis/2", "edited");

    world.cairn(&command.split_whitespace().collect::<Vec<_>>()).ok();
    assert_eq!(fs::read_dir(history.mount.path("photos")).unwrap().count(), 60);
    for path in ["thesis/1", "photos/1", "thesis/2"] {
        assert_eq!(history.read(path), "edited", "{path}");
    }
}

#[test]
fn printed_command_undoes_all_of_a_deletion_that_stalled() {
    let world = World::mountable();
    let history = History::new(&world);
    (0..60).for_each(|n| history.write(&format!("photos/{n}"), &format!("photo {n}")));
    await_point_with(&history, "photos/59", "photo 59");
    let remove = |n| fs::remove_file(history.mount.path(&format!("photos/{n}"))).unwrap();

    (0..10).for_each(remove);
    history.write("marker", "stalled");
    await_point_with(&history, "marker", "stalled");
    (10..60).for_each(remove);

    let command = await_command(&history);
    world.cairn(&command.split_whitespace().collect::<Vec<_>>()).ok();
    assert_eq!(fs::read_dir(history.mount.path("photos")).unwrap().count(), 60);
}

#[test]
fn printed_command_keeps_the_work_after_files_were_overwritten() {
    let world = World::mountable();
    let history = History::new(&world);
    let paths = || (0..60).map(|n| format!("{}/{n}", n % 2));
    paths().for_each(|path| history.write(&path, &path));
    history.write("work", "before");
    await_point_with(&history, "work", "before");

    paths().for_each(|path| history.write(&path, "encrypted"));
    let command = await_command(&history);
    history.write("work", "after");

    world.cairn(&command.split_whitespace().collect::<Vec<_>>()).ok();
    paths().for_each(|path| assert_eq!(history.read(&path), path));
    assert_eq!(history.read("work"), "after");
}

#[test]
fn printed_command_keeps_the_work_on_a_volume_that_is_never_quiet() {
    let world = World::mountable();
    let history = History::new(&world);
    let paths = || (0..60).map(|n| format!("{}/{n}", n % 2));
    paths().for_each(|path| history.write(&path, &path));
    history.write("work", "before");
    await_point_with(&history, "work", "before");

    paths().for_each(|path| history.write(&path, "encrypted"));
    wait_until("the change is reported", || {
        history.write("log", "busy");
        history.volume.cairn(&["events", "--kind", "mass_change"]).ok().stdout.contains("run: ")
    });
    let command = await_command(&history);
    history.write("work", "after");

    world.cairn(&command.split_whitespace().collect::<Vec<_>>()).ok();
    paths().for_each(|path| assert_eq!(history.read(&path), path));
    assert_eq!(history.read("work"), "after");
}
