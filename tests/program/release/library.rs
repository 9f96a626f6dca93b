//! Checks that programs which follow the Rust documentation of release 91adaaaf still compile.

use crate::support::World;

/// The names that its crate documentation and examples show, each at the path shown.
#[expect(unused_imports, reason = "the check is that the paths resolve")]
mod documented_names {
    use cairnfs::archive::export;
    use cairnfs::backends::{
        BackendConfig, BackendKind, BackendSpec, DirBackend, ListPage, OpenContext, Presence,
        Setting, Usage, conformance, open, register,
    };
    use cairnfs::content::{ContentError, DirectoryEntry, build_directory, import_file};
    use cairnfs::{
        Backend, BackendError, Block, Capabilities, Cid, Command, Config, CreateOptions, ErrorCode,
        Failure, FileKind, Ino, Level, LocalChange, LocalRole, MountOptions, MountRequest, Name,
        OpenOptions, Policy, Profile, RecoverOptions, Recovered, Vfs, VfsError, Volume, VolumeMode,
        connect, run_mount,
    };

    /// The examples import some of the crate root's names from a module.
    mod in_modules {
        use cairnfs::backends::{Backend, BackendError, Capabilities};
        use cairnfs::content::Profile;
        use cairnfs::daemon::{MountRequest, VolumeMode, run_mount};
        use cairnfs::fuse::MountOptions;
    }
}

/// The release's examples that use the library, each with its SHA-256.
const EXAMPLES: [(&str, &str); 4] = [
    ("custom_backend.rs", "b9eac7fc230006af835bcb487190c32fedbe2932d29cfac95398e564da130630"),
    ("export_car.rs", "23dac0a9268294778936dc3c712874ee997a56a700d782913c827f55545d44a0"),
    ("mount_from_program.rs", "8bf2818b7c91e7486bd475677719bb7717c763fbf7871f549250d0d8bf79897b"),
    (
        "write_through_library.rs",
        "c39d4f6ffcdf2726a8b3af9e3b257898b664fbf1ba4dfdfce97f7f7bb7643e4f",
    ),
];

/// The gate builds `examples/`, so an example that is unchanged is known to compile.
#[test]
fn released_examples_are_unchanged() {
    let world = World::new();
    for (name, checksum) in EXAMPLES {
        let path = format!("{}/examples/{name}", env!("CARGO_MANIFEST_DIR"));
        let output = world.run_ok("sha256sum", &[&path]);
        assert!(output.starts_with(checksum), "{name} must compile unchanged: add a new example");
    }
}
