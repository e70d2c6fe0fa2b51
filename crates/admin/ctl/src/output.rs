//! Table, CSV and JSON output, and JSON arguments.

use std::fmt::Write as _;
use std::io::{self, Write};

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::cli::Formatter;
use crate::exit::{CommandError, Result};

/// Tabular command output.
#[derive(Debug, Clone, PartialEq)]
pub struct Table {
    pub columns: Vec<String>,
    /// Each row has one value per column.
    pub rows: Vec<Vec<Value>>,
}

impl Table {
    pub(crate) fn new(columns: &[&str], rows: Vec<Vec<Value>>) -> Self {
        Self { columns: columns.iter().map(ToString::to_string).collect(), rows }
    }

    pub fn print(
        &self,
        formatter: Formatter,
        headers: bool,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        match formatter {
            // `run` aligns the columns of a pretty table.
            Formatter::Table | Formatter::PrettyTable => {
                self.print_delimited(headers, "\t", format_cell, out)
            }
            Formatter::Csv => self.print_delimited(headers, ",", format_csv_cell, out),
            Formatter::Json => {
                let object = |row: &Vec<Value>| {
                    let pairs = self.columns.iter().cloned().zip(row.iter().cloned());
                    Value::Object(pairs.collect::<Map<_, _>>())
                };
                let rows: Value = self.rows.iter().map(object).collect();
                writeln!(out, "{}", to_json_text(&rows))
            }
        }
    }

    fn print_delimited(
        &self,
        headers: bool,
        separator: &str,
        to_text: impl Fn(&Value) -> String,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        if headers && !self.rows.is_empty() {
            writeln!(out, "{}", self.columns.join(separator))?;
        }
        for row in &self.rows {
            let cells: Vec<String> = row.iter().map(&to_text).collect();
            writeln!(out, "{}", cells.join(separator))?;
        }
        Ok(())
    }
}

/// Formats a value on one line: strings with control characters escaped, string arrays as in
/// `rabbitmqctl` (`[administrator, management]`), and anything else as JSON.
pub(crate) fn format_cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => escape_controls(text),
        Value::Array(items) if items.iter().all(Value::is_string) => {
            let items: Vec<String> = items.iter().map(format_cell).collect();
            format!("[{}]", items.join(", "))
        }
        other => to_json_text(other),
    }
}

/// Makes text that a client has chosen safe for a terminal.
pub(crate) fn escape_controls(text: &str) -> String {
    let escape =
        |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    text.chars().map(escape).collect()
}

/// Formats JSON on one line. Also escapes the control characters that JSON allows in strings, such
/// as U+009B, which starts an escape sequence in some terminals.
pub(crate) fn to_json_text(value: &Value) -> String {
    let mut text = String::new();
    for c in value.to_string().chars() {
        if c.is_control() {
            write!(text, "\\u{:04x}", u32::from(c)).expect("writing to a string does not fail");
        } else {
            text.push(c);
        }
    }
    text
}

/// Formats a value for use in a sentence: strings without quotes, and null as `none`.
pub(crate) fn to_text(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

pub(crate) fn parse_json<T: DeserializeOwned>(text: &str) -> Result<T> {
    serde_json::from_str(text).map_err(|error| CommandError::data(format!("invalid JSON: {error}")))
}

fn format_csv_cell(value: &Value) -> String {
    let mut text = format_cell(value);
    // A spreadsheet would evaluate such text, even in quotes.
    if value.is_string() && text.trim_start().starts_with(['=', '+', '-', '@']) {
        text.insert(0, '\'');
    }
    // Spreadsheets in many locales split at semicolons.
    if text.contains([',', ';', '"', '\n']) {
        format!("\"{}\"", text.replace('"', "\"\""))
    } else {
        text
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn render(formatter: Formatter, headers: bool) -> String {
        let rows = Table {
            columns: vec!["name".into(), "arguments".into()],
            rows: vec![vec![json!("a\tb"), json!({"x": 1})], vec![json!("c,d\"e"), Value::Null]],
        };
        let mut out = Vec::new();
        rows.print(formatter, headers, &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn table_is_tab_separated() {
        assert_eq!(render(Formatter::Table, true), "name\targuments\na\\tb\t{\"x\":1}\nc,d\"e\t\n");
        assert!(render(Formatter::Table, false).starts_with("a\\tb"));
    }

    #[test]
    fn csv_is_quoted() {
        assert!(render(Formatter::Csv, true).contains("\"c,d\"\"e\","));
    }

    #[test]
    fn csv_has_no_formulas() {
        let cells = [json!("=1+1"), json!(" @a,b"), json!("a;=b"), json!(-1), json!("a-b")];
        assert_eq!(
            cells.each_ref().map(format_csv_cell),
            ["'=1+1", "\"' @a,b\"", "\"a;=b\"", "-1", "a-b"]
        );
    }

    #[test]
    fn json_is_an_array_of_objects() {
        let value: Value = serde_json::from_str(&render(Formatter::Json, true)).unwrap();
        assert_eq!(value[0], json!({"name": "a\tb", "arguments": {"x": 1}}));
    }
}
