//! `cairn info`: the CID, size and replicas of one path.

use std::path::Path;

use crate::cli::client::Target;
use crate::cli::output::{Output, line};
use crate::protocol::failure::Failure;
use crate::protocol::operations::info::{GetInfo, Info};
use crate::types::printable;

pub(crate) fn info(path: &Path, output: &Output) -> Result<(), Failure> {
    let (target, path) = Target::of_path(path)?;
    let info = target.call(&GetInfo { path }, output)?;
    print_info(output, &info);
    Ok(())
}

fn print_info(output: &Output, info: &Info) {
    if output.printed_json(info) {
        return;
    }
    output.fields(info, &["path", "kind", "cid", "size", "blocks", "pin", "policy"]);
    for copy in &info.copies {
        line(&format!(
            "copy    {:16} {:9} {} {}",
            printable(&copy.backend),
            copy.state.as_str(),
            printable(&copy.time),
            copy.method.as_str()
        ));
    }
}
