//! Runs the commands of the README's walk-through exactly as printed.

use crate::support::{World, detach};

#[test]
fn the_readmes_commands_work() {
    let Some(world) = World::mountable("readme::the_readmes_commands_work") else { return };
    let readme = include_str!("../../../README.md");
    let block =
        readme.split("<!-- tested -->").nth(1).and_then(|rest| rest.split("```sh\n").nth(1));
    let block =
        block.and_then(|rest| rest.split("```").next()).expect("a tested block of commands");
    let bin = std::path::Path::new(env!("CARGO_BIN_EXE_cairn")).parent().unwrap();
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
    let output = world.command("bash").args(["-euxc", block]).env("PATH", path).output().unwrap();
    if !output.status.success() {
        for mount in ["data", "data2"] {
            detach(&world.path(mount));
        }
    }
    let printed = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&printed));
}
