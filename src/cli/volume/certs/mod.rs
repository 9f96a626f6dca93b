//! `cairn cluster certs`: writes one private folder for each machine of a cluster.
//!
//! The nodes of a cluster elect their writer through etcd, and authenticate each other by what they
//! publish there. Access to etcd therefore decides who can join, and these certificates restrict it
//! with mutual TLS. The folder of the authority also stores the list of machines, so that a later
//! run can add, remove or renew them.

mod authority;
mod layout;
mod machine;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairnfs_base::runtime::{Directory, if_exists, replace_file};
use cairnfs_base::types::error::{Error, Result, failed, not_found, usage};
use cairnfs_base::types::input::duration::parse_duration;
use cairnfs_base::types::{Suggestion, counted};
use clap::Args;
use serde::Serialize;

use self::authority::Authority;
use self::layout::Layout;
use self::machine::Machine;
use crate::cli::output::{Output, shown};
use crate::daemon::cluster::url::check_name;

const LAYOUT_FILE: &str = "cluster.json";
const DEFAULT_NAME: &str = "cairn";

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn cluster certs --name lab a=10.0.0.1 b=10.0.0.2 c=10.0.0.3\n  \
        cairn cluster certs d=10.0.0.4                (adds a machine)\n  \
        cairn cluster certs --remove b b=10.0.0.5     (replaces one)\n  \
        cairn cluster certs --renew")]
pub(crate) struct Certs {
    #[arg(
        value_name = "HOST",
        required_unless_present_any = ["renew", "remove"],
        help = "Machines, as [NAME=]ADDRESS[:PORT[:PEER_PORT]]. The ports of etcd default to 2379 and 2380"
    )]
    hosts: Vec<String>,
    /// Directory for the folders. Keep it, and keep it secret: its key admits machines.
    #[arg(long, value_name = "DIR", default_value = "cairn-certs")]
    dir: PathBuf,
    /// Name of a new cluster [default: cairn].
    #[arg(long)]
    name: Option<String>,
    /// Give every machine new certificates.
    #[arg(long)]
    renew: bool,
    /// Take a machine off the list. Its certificates stay valid until they expire.
    #[arg(long, value_name = "NAME")]
    remove: Vec<String>,
    /// Lifetime of the certificates that are issued now.
    #[arg(long, value_name = "DURATION", default_value = "730d", value_parser = parse_duration)]
    valid_for: Duration,
    /// Set up a new cluster on this one machine, which uses the folders where they are written.
    #[arg(long)]
    in_place: bool,
}

/// The output of `cairn cluster certs`.
#[derive(Serialize)]
struct CertsReport {
    cluster: String,
    dir: String,
    machines: Vec<String>,
    /// The machines that got new certificates.
    issued: Vec<String>,
}

/// The difference between the requested cluster and the stored one.
struct ClusterChange {
    /// Whether no cluster was stored, so that its authority must be created.
    is_new: bool,
    added: Vec<Machine>,
}

/// Returns a function that converts an I/O error to one that names `path`.
fn path_error(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| failed(format!("{}: {error}", shown(path)))
}

/// Replaces the file `name` in `folder` with one that only its owner can access.
fn write_private(folder: &Directory, name: &str, text: &str) -> io::Result<()> {
    replace_file(&folder.entry(name), text.as_bytes(), 0o600)
}

/// Returns the layout that an earlier run has stored, or `None` if there was none.
fn load_layout(dir: &Path) -> Result<Option<Layout>> {
    let path = dir.join(authority::FOLDER).join(LAYOUT_FILE);
    let Some(json) = if_exists(std::fs::read(&path)).map_err(path_error(&path))? else {
        return Ok(None);
    };
    serde_json::from_slice(&json).map_err(|error| failed(format!("{}: {error}", shown(&path))))
}

/// Checks the request against the stored layout, or starts a new one.
fn layout_for(request: &Certs, dir: &Path, stored: Option<Layout>) -> Result<Layout> {
    if let Some(layout) = stored {
        let is_renamed = request.name.as_ref().is_some_and(|name| *name != layout.cluster);
        if is_renamed || request.in_place && layout.in_place.is_none() {
            let problem = format!("{} belongs to the cluster \"{}\"", shown(dir), layout.cluster);
            return Err(usage(problem).with_hint("choose another --dir for a new cluster"));
        }
        return Ok(layout);
    }
    if request.renew || !request.remove.is_empty() {
        return Err(not_found(format!("{} has no cluster's certificates", shown(dir)))
            .with_hint("name the directory of the first run with --dir"));
    }

    let cluster = check_name("cluster", request.name.as_deref().unwrap_or(DEFAULT_NAME))?;
    if cluster.starts_with('.') {
        return Err(usage("the cluster's name is that of a directory, and cannot start with `.`"));
    }
    Ok(Layout { cluster, in_place: request.in_place.then(|| dir.to_owned()), machines: Vec::new() })
}

pub(super) fn certs(request: &Certs, output: &Output) -> Result<()> {
    if request.valid_for.is_zero() || request.valid_for > authority::LIFETIME {
        return Err(usage("--valid-for must be above 0, and at most 30 years"));
    }
    let dir = &std::path::absolute(&request.dir)?;
    let stored = load_layout(dir)?;
    let is_new = stored.is_none();
    let mut layout = layout_for(request, dir, stored)?;

    for name in &request.remove {
        layout.remove(name)?;
    }
    let mut added = Vec::new();
    for host in &request.hosts {
        let machine = Machine { joins: !is_new, ..host.parse()? };
        if layout.add(machine.clone())? {
            added.push(machine);
        }
    }
    if layout.machines.is_empty() {
        return Err(usage("the cluster would have no machine"));
    }

    let change = ClusterChange { is_new, added };
    let issued = write_folders(request, dir, &layout, &change)?;
    let lines = next_steps(request, &layout, &change, issued.len());
    let machines = layout.machines.into_iter().map(|machine| machine.name).collect();
    let written =
        CertsReport { cluster: layout.cluster, dir: dir.display().to_string(), machines, issued };
    output.lines(&written, &lines);
    Ok(())
}

/// Writes the folder of the authority and of each machine. Returns the names of the machines that
/// got new certificates.
fn write_folders(
    request: &Certs,
    dir: &Path,
    layout: &Layout,
    change: &ClusterChange,
) -> Result<Vec<String>> {
    let ClusterChange { is_new, added } = change;
    let dir_error = path_error(dir);
    let output_dir = Directory::create_all(dir, 0o700).map_err(&dir_error)?;
    let authority_dir = output_dir.private(authority::FOLDER.as_ref()).map_err(&dir_error)?;
    let read = |name: &str| {
        let path = dir.join(authority::FOLDER).join(name);
        std::fs::read_to_string(authority_dir.entry(name)).map_err(path_error(&path))
    };

    let key = if *is_new { None } else { Some(read("ca.key")?) };
    let authority = Authority::new(&layout.cluster, key.as_deref())?;
    if *is_new {
        let identity = authority.identity()?;
        write_private(&authority_dir, "ca.key", &identity.key).map_err(&dir_error)?;
        write_private(&authority_dir, "ca.pem", &identity.certificate).map_err(&dir_error)?;
    }
    let ca_certificate = read("ca.pem")?;

    let mut issued = Vec::new();
    for machine in &layout.machines {
        let folder = output_dir.private(machine.name.as_ref()).map_err(&dir_error)?;
        let mut files = vec![
            ("ca.pem", ca_certificate.clone()),
            ("etcd.env", layout.etcd_settings(machine)),
            ("etcdctl.sh", layout.etcdctl_script(machine)),
            ("mount.sh", layout.mount_script(machine)),
        ];

        let needs_certificates =
            request.renew || added.contains(machine) || !folder.entry("node.pem").exists();
        if needs_certificates {
            let etcd = authority.for_etcd(&machine.name, &machine.address, request.valid_for)?;
            let node = authority.for_node(&machine.name, request.valid_for)?;
            files.extend([("etcd.key", etcd.key), ("etcd.pem", etcd.certificate)]);
            files.extend([("node.key", node.key), ("node.pem", node.certificate)]);
            issued.push(machine.name.clone());
        }
        for (name, text) in &files {
            write_private(&folder, name, text).map_err(&dir_error)?;
        }
    }

    // The layout is written last, so that the same command completes an interrupted run.
    let json = serde_json::to_string_pretty(layout).map_err(failed)?;
    write_private(&authority_dir, LAYOUT_FILE, &json).map_err(&dir_error)?;
    Ok(issued)
}

/// Returns the instructions that put the written folders into use.
fn next_steps(
    request: &Certs,
    layout: &Layout,
    change: &ClusterChange,
    issued: usize,
) -> Vec<String> {
    let ClusterChange { is_new, added } = change;
    let mut lines = vec![format!(
        "{} has the folders of {}, and new certificates for {issued}.",
        shown(&request.dir),
        counted(layout.machines.len() as u64, "machine", "machines")
    )];
    let Some(first) = layout.machines.first() else { return lines };
    let install_dir = layout.install_dir(first);
    let script = |name: &str| Suggestion::program("sh").path(install_dir.join(name));

    if !is_new && (!added.is_empty() || !request.remove.is_empty()) {
        lines.push(
            "Tell etcd on a running machine, and start each new member before the next:".into(),
        );
        for name in &request.remove {
            lines.push(format!(
                "  {}     (the ID of {name})",
                script("etcdctl.sh").words("member remove ID").line()
            ));
        }

        for machine in added {
            let add = script("etcdctl.sh").words("member add").arg(&machine.name);
            lines.push(format!("  {}", add.words("--peer-urls").arg(machine.peer_url()).line()));
        }
    }

    if layout.in_place.is_some() {
        if !added.is_empty() {
            let mount = script("mount.sh").words("MOUNTPOINT --volume VOLUME --store STORE");
            lines.push("Start an etcd with the variables in each new etcd.env. Then mount:".into());
            lines.push(format!("  {}", mount.line()));
        }
        return lines;
    }

    if issued > 0 {
        let install = Suggestion::program("install -D -m 640 -g etcd -t").path(&install_dir);
        lines.push("Copy each new folder to its machine, and run there as root:".into());
        lines.push(format!("  {}", install.words("FOLDER/*").line()));
    }
    if !added.is_empty() {
        let copy = Suggestion::program("cp").path(install_dir.join("etcd.env"));
        lines.push(format!("  {}", copy.words("/etc/default/etcd").line()));
        lines.push("  systemctl --no-block restart etcd".into());
        let mount = script("mount.sh").words("MOUNTPOINT --volume VOLUME --store STORE");
        lines.push(format!("  {}", mount.line()));
    }
    lines
}
