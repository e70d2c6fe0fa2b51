//! `doctor`: prints the problems that the node reports.

use admin_api::body::health::{Problem, ProblemExample, ProblemList, ProblemSeverity};

use crate::cli::Formatter;
use crate::client::decode;
use crate::exit::{CommandError, Result};
use crate::output::escape_controls;
use crate::run::CommandContext;

/// # Errors
/// The exit status is `Unavailable` if a problem is critical.
pub(crate) fn run(cx: &mut CommandContext<'_>) -> Result<()> {
    let body = cx.client.get("problems?fresh=true")?;
    let ProblemList { problems, omitted, .. } = decode(&body)?;
    match cx.arguments.formatter {
        Formatter::Json => cx.print_json(&body)?,
        Formatter::Csv => {
            let columns = ["severity", "kind", "count", "summary", "cause", "remedy", "command"];
            let all = problems.iter().flat_map(|it| std::iter::once(it).chain(&it.consequences));
            cx.print_columns(&all.collect::<Vec<_>>(), &columns)?;
        }
        Formatter::Table | Formatter::PrettyTable if problems.is_empty() => {
            cx.print_info("No problems found")?;
        }
        Formatter::Table | Formatter::PrettyTable => {
            let mut paragraphs: Vec<String> = problems.iter().map(describe).collect();
            if omitted > 0 {
                paragraphs.push(format!("{omitted} more problems are not shown"));
            }
            writeln!(cx.out, "{}", paragraphs.join("\n\n"))?;
        }
    }
    match problems.iter().filter(|problem| problem.severity == ProblemSeverity::Critical).count() {
        0 => Ok(()),
        count => Err(CommandError::unavailable(format!("critical problems found: {count}"))),
    }
}

/// Formats a problem as a paragraph. Every value is escaped, because clients choose the names.
fn describe(problem: &Problem) -> String {
    let severity = format!("{:?}", problem.severity).to_uppercase();
    let mut lines = vec![
        format!("{severity}: {}", problem.summary),
        format!("  Cause:  {}", problem.cause),
        format!("  Remedy: {}", problem.remedy),
    ];
    lines.extend(problem.command.iter().map(|command| format!("  Run:    {command}")));
    lines.push(format!("  Manual: {}", problem.manual));
    for ProblemExample { vhost, name, detail, routing_keys } in &problem.examples {
        // The summary already names a single object.
        if problem.count != 1 || detail.is_some() {
            let vhost = vhost.as_ref().map_or_default(|vhost| format!(" in vhost {vhost}"));
            let detail = detail.as_ref().map_or_default(|detail| format!(": {detail}"));
            lines.push(format!("  - {name}{vhost}{detail}"));
        }
        for key in routing_keys {
            let near = key.near_match.as_ref().map(|near| format!(" nearly matches {near}"));
            lines.push(format!("    Key '{}'{}", key.routing_key, near.unwrap_or_default()));
        }
    }
    lines.extend(problem.consequences.iter().map(|it| format!("  Effect: {}", it.summary)));
    lines.iter().map(|line| escape_controls(line)).collect::<Vec<_>>().join("\n")
}
