//! Writes a table as CSV (RFC 4180).
//!
//! File names come from users, and a spreadsheet would run one that starts with `=` as a formula.
//! Such text is therefore prefixed with an apostrophe.

use std::io::{self, BufWriter, Write};

use jiff::civil::DateTime;

use super::{ColumnType, Field, TableWriter, value_text};

/// The characters that start a formula in a spreadsheet, and their full-width forms.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
/// The prefix that marks a cell as text. Text that already starts with it gets a second one, so a
/// program restores any text by removing one.
const TEXT_PREFIX: char = '\'';

const BUFFER_BYTES: usize = 256 << 10;

/// Writes a header line with the column names, and then one line per row.
pub(super) struct CsvWriter<W: Write> {
    out: BufWriter<W>,
}

impl<W: Write> CsvWriter<W> {
    pub fn new(out: W, columns: &[(&str, ColumnType)]) -> io::Result<Self> {
        let mut writer = Self { out: BufWriter::with_capacity(BUFFER_BYTES, out) };
        let names: Vec<_> = columns.iter().map(|(name, _)| Field::Text((*name).into())).collect();
        writer.push(&names)?;
        Ok(writer)
    }

    /// Writes text in quotes, which distinguish an empty string from null.
    fn write_text(&mut self, text: &str) -> io::Result<()> {
        let is_blank = |c: char| c.is_whitespace() || c.is_control();
        let needs_prefix = text.trim_start_matches(is_blank).starts_with(FORMULA_STARTS)
            || text.starts_with([TEXT_PREFIX, '\t', '\r']);

        self.out.write_all(b"\"")?;
        if needs_prefix {
            write!(self.out, "{TEXT_PREFIX}")?;
        }
        for (index, part) in text.split('"').enumerate() {
            if index > 0 {
                self.out.write_all(b"\"\"")?;
            }
            self.out.write_all(part.as_bytes())?;
        }
        self.out.write_all(b"\"")
    }

    fn write_field(&mut self, field: &Field<'_>) -> io::Result<()> {
        match field {
            Field::Null => Ok(()),
            Field::Integer(number) => write!(self.out, "{number}"),
            Field::Real(number) => write!(self.out, "{number:?}"),
            Field::Text(text) => self.write_text(text),
            Field::Bytes(bytes) => self.write_text(&value_text(bytes)),
            Field::Time(microseconds) => {
                let epoch = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
                let time = epoch.checked_add(jiff::SignedDuration::from_micros(*microseconds));
                write!(self.out, "{:.6}Z", time.map_err(io::Error::other)?)
            }
            Field::Copies(copies) => {
                let pairs = copies.iter().map(|(backend, state)| format!("{backend}:{state}"));
                self.write_text(&pairs.collect::<Vec<_>>().join(" "))
            }
        }
    }
}

impl<W: Write> TableWriter for CsvWriter<W> {
    fn push(&mut self, row: &[Field<'_>]) -> io::Result<()> {
        for (index, field) in row.iter().enumerate() {
            if index > 0 {
                self.out.write_all(b",")?;
            }
            self.write_field(field)?;
        }
        self.out.write_all(b"\n")
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::Timestamp;

    use super::*;

    fn line_of(row: &[Field<'_>]) -> String {
        let mut writer = CsvWriter { out: BufWriter::new(Vec::new()) };
        writer.push(row).unwrap();
        String::from_utf8(writer.out.into_inner().unwrap()).unwrap()
    }

    #[test]
    fn no_text_starts_a_formula() {
        for text in ["=1+1", "+a", "-a", "@a", " =a", "\n=a", "\ta", "＝a", "'a"] {
            assert_eq!(line_of(&[Field::Text(text.into())]), format!("\"'{text}\"\n"));
        }
        let row = [Field::Text("a=\"b\",".into()), Field::Null, Field::Integer(-1)];
        assert_eq!(line_of(&row), "\"a=\"\"b\"\",\",,-1\n");
    }

    #[test]
    fn times_are_rfc_3339_or_null() {
        let at = |seconds| Field::time(Timestamp { seconds, nanoseconds: 1999 });
        assert_eq!(
            line_of(&[at(-1), at(253_402_300_799), at(i64::MAX)]),
            "1969-12-31T23:59:59.000001Z,9999-12-31T23:59:59.000001Z,\n"
        );
    }
}
