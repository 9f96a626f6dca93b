//! Saves a table that the daemon writes, in the format that the file's name asks for.

use std::path::{Path, PathBuf};

use cairnfs_base::types::counted;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::time::exact_local_time;
use cairnfs_metadata::tabular::TableFormat;
use cairnfs_volume::protocol::operations::status::sql::SavedTable;

use crate::cli::output::file::OutputFile;
use crate::cli::output::{Output, shown};

fn has_extension(path: &Path, expected: &str) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case(expected))
}

/// The file that `-o` names for a table.
pub(super) struct TableFile {
    path: PathBuf,
    file: OutputFile,
}

impl TableFile {
    /// Opens the file. A name such as `rows.csv.gz` is refused, because it would get Parquet.
    pub fn open(path: &Path) -> Result<Self> {
        let has_inner_csv =
            path.file_stem().is_some_and(|stem| has_extension(Path::new(stem), "csv"));
        if has_inner_csv && !has_extension(path, "parquet") {
            let problem = format!("{} would get Parquet, not compressed CSV", shown(path));
            return Err(usage(problem).with_hint("pipe the output of `-o -` into a compressor"));
        }
        Ok(Self { path: path.to_owned(), file: OutputFile::open(path)? })
    }

    /// Passes `request` the descriptor and the format, and prints the summary.
    pub fn save(
        self,
        output: &Output,
        request: impl FnOnce(i32, TableFormat) -> Result<SavedTable>,
    ) -> Result<()> {
        let is_stdout = self.file.is_stdout();
        let is_csv = has_extension(&self.path, "csv");
        let (format, name) = if is_csv || self.path == Path::new("-") {
            (TableFormat::Csv, "CSV")
        } else {
            (TableFormat::Parquet, "Parquet")
        };
        let saved = self.file.write(|fd| request(fd, format))?;

        if !is_stdout {
            let rows = counted(saved.rows, "row", "rows");
            let mut lines = vec![format!("Wrote {rows} to {} as {name}.", shown(&self.path))];
            if let Some(moment) = &saved.at {
                lines.push(format!(
                    "They show {} of {}.",
                    moment.name,
                    exact_local_time(&moment.time)
                ));
            }
            output.lines(&saved, &lines);
        }
        Ok(())
    }
}
