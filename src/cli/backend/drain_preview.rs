//! Formats the preview of `cairn backend drain`.

use cairnfs_base::types::{ByteSize, printable};
use cairnfs_volume::protocol::operations::backend::migration::DrainPreview;

use super::table::totals_lines;
use crate::cli::pins::text::{copies, files};

pub(super) fn describe_drain_preview(preview: &DrainPreview) -> Vec<String> {
    let id = &preview.id;
    if preview.copies == 0 {
        return vec![format!("The backend {id} holds no copies, so nothing would move.")];
    }

    let stored_copies = copies(preview.copies);
    let size = ByteSize(preview.bytes);
    let mut lines = vec![format!(
        "The backend {id} holds {stored_copies} ({size}) of {}.",
        files(preview.files)
    )];
    if preview.blocked_copies > 0 {
        let count = copies(preview.blocked_copies);
        let size = ByteSize(preview.blocked_bytes);
        let reason = match preview.blocked_reason.as_str() {
            "" => "no other backend is available".to_owned(),
            reason => printable(reason),
        };
        lines.push(format!("{count} ({size}) could not be moved: {reason}"));
        if !preview.blocked_paths.is_empty() {
            lines.push(format!("Affected files include {}", preview.blocked_paths.join(", ")));
        }
    }

    if !preview.destinations.is_empty() {
        lines.push("Draining it would create these copies:".into());
        lines.extend(totals_lines("BACKEND", &preview.destinations));
    } else if preview.blocked_copies == 0 {
        lines.push("Draining it would upload nothing: other locations have enough copies.".into());
    }
    lines
}
