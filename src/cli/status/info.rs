//! `cairn info`: the CID, size and replicas of one path.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cairnfs_base::types::error::Result;
use cairnfs_base::types::input::time::local_time;
use cairnfs_base::types::{ByteSize, Suggestion, counted, printable};
use cairnfs_metadata::{PinState, VerifyMethod};
use cairnfs_volume::file_names::printable_once;
use cairnfs_volume::protocol::operations::info::{GetInfo, Info};

use crate::cli::client::{Target, TargetPath};
use crate::cli::output::Output;
use crate::cli::table::Table;

pub(crate) fn info(path: &Path, volume: Option<PathBuf>, output: &Output) -> Result<()> {
    let TargetPath { target, path } = Target::of_path_in(path, volume)?;
    let path_from_root = Path::new("/").join(OsStr::from_bytes(&path));
    let info = target.call(&GetInfo { path }, output)?;
    output.lines(&info, &info_lines(&info, &path_from_root, target.volume()));
    Ok(())
}

fn describe_method(method: VerifyMethod) -> &'static str {
    match method {
        VerifyMethod::None => "-",
        VerifyMethod::Written => "hashed while written",
        VerifyMethod::ReadBack => "read back",
        VerifyMethod::Service => "checked by the backend",
        VerifyMethod::Audit => "sample read back",
    }
}

/// Formats the text output. Suggested commands name the file by `path_from_root` and `volume`.
fn info_lines(info: &Info, path_from_root: &Path, volume: &Path) -> Vec<String> {
    let size = if info.kind == "directory" {
        format!("about {} with everything in it", ByteSize(info.dag_bytes))
    } else {
        format!("{} in {}", ByteSize(info.size), counted(info.blocks, "block", "blocks"))
    };

    let path = printable_once(info.path.trim_start_matches('/'));
    let mut lines = vec![
        format!("/{path}: {}, {size}", printable(&info.kind)),
        format!("cid     {}", printable(&info.cid)),
    ];
    if let Some(rule) = &info.ignored_by {
        lines.push(format!(
            "ignored by {}: only this disk has it, and it has no history",
            printable_once(rule)
        ));
        return lines;
    }
    lines.push(format!("policy  {}", printable(&info.policy)));

    let command_for_path = |verb| Suggestion::cairn(verb).path(path_from_root).on(volume);
    let copies = match info.pin {
        Some(PinState::BelowMin) => {
            format!("below the policy's minimum ({})", command_for_path("policy explain"))
        }
        Some(PinState::BelowTarget) => {
            format!("below the policy's target ({})", command_for_path("policy explain"))
        }
        Some(PinState::AtTarget) => "at the policy's target".to_owned(),
        Some(PinState::OverMax) => {
            format!("above the policy's maximum ({})", Suggestion::cairn("trim").on(volume))
        }
        None if info.kind == "directory" => {
            format!("kept per file ({})", command_for_path("pin ls"))
        }
        None => "none needed: it is stored in the metadata checkpoints".to_owned(),
    };

    lines.push(format!("copies  {copies}"));
    if info.copies.is_empty() {
        return lines;
    }

    let mut table = Table::new(&["BACKEND", "STATE", "SINCE", "METHOD"]);
    for copy in &info.copies {
        table.row(vec![
            printable(&copy.backend),
            copy.state.as_str().to_owned(),
            printable(&local_time(&copy.time)),
            describe_method(copy.method).to_owned(),
        ]);
    }

    lines.push(String::new());
    lines.extend(table.lines());
    lines
}
