//! `doctor`: prints the problems that the node reports.

use serde_json::Value;

use crate::cli::Formatter;
use crate::client::{elements, error_for_status};
use crate::exit::{CommandError, Result};
use crate::output::format_cell;
use crate::run::CommandContext;

/// # Errors
/// The exit status is `Unavailable` if a problem is critical.
pub(crate) fn run(cx: &mut CommandContext<'_>) -> Result<()> {
    let body = error_for_status(cx.client.get_response("problems?fresh=true")?)?.body;
    let Some(problems) = body["problems"].as_array() else {
        return Err(CommandError::data("the response is not a list of problems; check --url"));
    };
    match cx.arguments.formatter {
        Formatter::Json => cx.print_json(&body)?,
        Formatter::Csv => {
            let columns = ["severity", "kind", "count", "summary", "cause", "remedy", "command"];
            cx.print_columns(problems, &columns)?;
        }
        Formatter::Table | Formatter::PrettyTable if problems.is_empty() => {
            cx.print_info("No problems found")?;
        }
        Formatter::Table | Formatter::PrettyTable => {
            let mut paragraphs: Vec<String> = problems.iter().map(describe).collect();
            if let Some(omitted @ 1..) = body["omitted"].as_u64() {
                paragraphs.push(format!("{omitted} more problems are not shown"));
            }
            writeln!(cx.out, "{}", paragraphs.join("\n\n"))?;
        }
    }
    match problems.iter().filter(|problem| problem["severity"] == "critical").count() {
        0 => Ok(()),
        count => Err(CommandError::unavailable(format!("critical problems found: {count}"))),
    }
}

/// Formats a problem as a paragraph. Every value is escaped, because clients choose the names.
fn describe(problem: &Value) -> String {
    let severity = format_cell(&problem["severity"]).to_uppercase();
    let mut lines = vec![format!("{severity}: {}", format_cell(&problem["summary"]))];
    for (label, key) in [("Cause:", "cause"), ("Remedy:", "remedy"), ("Run:", "command")] {
        if problem[key].is_string() {
            lines.push(format!("  {label:<8}{}", format_cell(&problem[key])));
        }
    }
    // The summary already names a single object.
    let is_informative = |example: &&Value| problem["count"] != 1 || example["detail"].is_string();
    for example in elements(&problem["examples"]).iter().filter(is_informative) {
        let mut line = format!("  - {}", format_cell(&example["name"]));
        for (prefix, key) in [(" in vhost ", "vhost"), (": ", "detail")] {
            if example[key].is_string() {
                line.push_str(prefix);
                line.push_str(&format_cell(&example[key]));
            }
        }
        lines.push(line);
    }
    lines.join("\n")
}
