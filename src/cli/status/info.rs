//! `cairn info`: the CID, size and replicas of one path.

use std::path::{Path, PathBuf};

use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::cli::table::Table;
use crate::metadata::PinState;
use crate::protocol::failure::Failure;
use crate::protocol::operations::info::{GetInfo, Info};
use crate::types::input::time::local_time;
use crate::types::{ByteSize, counted, printable};
use crate::volume::file_names::printable_once;

pub(crate) fn info(path: &Path, volume: Option<PathBuf>, output: &Output) -> Result<(), Failure> {
    let (target, path) = Target::of_path_in(path, volume)?;
    let info = target.call(&GetInfo { path }, output)?;
    output.lines(&info, &describe(&info));
    Ok(())
}

fn describe(info: &Info) -> Vec<String> {
    let size = if info.kind == "directory" {
        format!("about {} with everything in it", ByteSize(info.dag_bytes))
    } else {
        format!("{} in {}", ByteSize(info.size), counted(info.blocks, "block", "blocks"))
    };
    let path = printable_once(info.path.trim_start_matches('/'));
    let mut lines = vec![
        format!("/{path}: {}, {size}", printable(&info.kind)),
        format!("cid     {}", printable(&info.cid)),
        format!("policy  {}", printable(&info.policy)),
    ];
    lines.push(
        match info.pin {
            Some(PinState::BelowMin) => {
                "copies  below the policy's minimum (`cairn policy explain`)"
            }
            Some(PinState::BelowTarget) => {
                "copies  below the policy's target (`cairn policy explain`)"
            }
            Some(PinState::AtTarget) => "copies  at the policy's target",
            Some(PinState::OverMax) => "copies  above the policy's maximum (`cairn trim`)",
            None if info.kind == "directory" => "copies  kept per file (`cairn pin ls PATH`)",
            None => "copies  none needed: it is stored in the metadata checkpoints",
        }
        .to_owned(),
    );
    if info.copies.is_empty() {
        return lines;
    }
    let mut table = Table::new(&["BACKEND", "STATE", "SINCE", "METHOD"]);
    for copy in &info.copies {
        table.row(vec![
            printable(&copy.backend),
            copy.state.as_str().to_owned(),
            printable(&local_time(&copy.time)),
            copy.method.as_str().to_owned(),
        ]);
    }
    lines.push(String::new());
    lines.extend(table.lines());
    lines
}
