//! `cairn info`: the CID, size and replicas of one path.

use std::path::Path;

use serde_json::Value;

use crate::cli::client::Target;
use crate::cli::output::{Output, line, plain};
use crate::protocol::failure::Failure;
use crate::protocol::released::command::Command;

pub(crate) fn info(path: &Path, output: &Output) -> Result<(), Failure> {
    let (target, path) = Target::of_path(path)?;
    let value = target.send(&Command::Info { path }, output)?;
    print_info(output, &value);
    Ok(())
}

fn print_info(output: &Output, value: &Value) {
    if output.printed_json(value) {
        return;
    }
    output.fields(value, &["path", "kind", "cid", "size", "blocks", "pin", "policy"]);
    for copy in value["copies"].as_array().into_iter().flatten() {
        line(&format!(
            "copy    {:16} {:9} {} {}",
            plain(&copy["backend"]),
            plain(&copy["state"]),
            plain(&copy["time"]),
            plain(&copy["method"])
        ));
    }
}
