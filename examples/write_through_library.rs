//! Writes files through the library, without a mount, and reads them back.
//! Usage: `write_through_library DIR`

use cairnfs::{CreateOptions, Volume, VolumeMode};

fn main() -> anyhow::Result<()> {
    let dir = std::path::absolute(std::env::args_os().nth(1).unwrap_or_else(|| "example".into()))?;
    let volume_dir = dir.join("volume");
    let backend = format!("file://{}?domain=second", dir.join("backend").display());
    let options =
        CreateOptions { policy: "min=1,target=2".parse()?, ..CreateOptions::new(vec![backend]) };
    Volume::create(&volume_dir, &options)?;
    let volume = Volume::open(&volume_dir, &VolumeMode::default())?;
    for i in 0..100 {
        volume.write_file(format!("file-{i}"), format!("number {i}").as_bytes())?;
    }

    let text = String::from_utf8(volume.read_file("file-42")?)?;
    println!("{} is {text:?}", volume.cid("file-42")?);
    println!("the tree is {}", volume.cid("/")?);
    volume.close()?;
    Ok(())
}
