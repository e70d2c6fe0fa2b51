//! `activation list|set` against a running cluster.

use admin_api::body::journals::{Activation, CopyChange, CopyRequest, SequenceChange};
use serde_json::json;
use ureq::http::Method;

use crate::client::path;
use crate::exit::Result;
use crate::journals::print_outcome;
use crate::output::Table;
use crate::run::CommandContext;

const COLUMNS: [&str; 9] = [
    "journal",
    "coordinated_sequence",
    "lock",
    "node",
    "local_sequence",
    "class",
    "may_activate",
    "state",
    "wait_reason",
];

/// Prints one row per copy.
pub(crate) fn list(cx: &mut CommandContext<'_>, journal: Option<&str>) -> Result<()> {
    let Some(name) = journal else { return cx.print_body(&cx.client.get("activation")?, print) };
    let body = cx.client.get(path!("activation/{}", name))?;
    cx.print_body(&body, |cx, journal| print(cx, vec![journal]))
}

fn print(cx: &mut CommandContext<'_>, journals: Vec<Activation>) -> Result<()> {
    cx.print_info("Listing activation sequences ...")?;
    let mut rows = Vec::new();
    for journal in journals {
        rows.extend(journal.copies.into_iter().map(|copy| {
            vec![
                journal.journal.clone().into(),
                journal.coordinated_sequence.into(),
                journal.lock.as_ref().map(|lock| lock.node.as_str()).into(),
                copy.node.into(),
                copy.local_sequence.into(),
                copy.class.into(),
                copy.may_activate.into(),
                json!(copy.state),
                copy.wait_reason.into(),
            ]
        }));
    }
    cx.print(&Table::new(&COLUMNS, rows))
}

pub(crate) fn set_local(
    cx: &mut CommandContext<'_>,
    name: &str,
    request: &CopyRequest,
) -> Result<()> {
    let body = cx.client.request(Method::PUT, path!("activation/{}/local", name), request)?;
    cx.print_body(&body, |cx, change: CopyChange| {
        let (node, from, to) = (change.node, or_none(change.from), or_none(change.to));
        writeln!(cx.out, "journal '{name}' local sequence on {node} from {from} to {to}")?;
        print_outcome(cx, &change.risks, change.done)
    })
}

pub(crate) fn set_coordinated(
    cx: &mut CommandContext<'_>,
    name: &str,
    request: &CopyRequest,
) -> Result<()> {
    let body = cx.client.request(Method::PUT, path!("activation/{}/coordinated", name), request)?;
    cx.print_body(&body, |cx, change: SequenceChange| {
        let (from, to) = (or_none(change.from), change.to);
        writeln!(cx.out, "journal '{name}' coordinated sequence from {from} to {to}")?;
        for copy in change.copies {
            let (before, after) = (or_none(copy.before), or_none(copy.after));
            writeln!(cx.out, "copy on {}: {before}, then {after}", copy.node)?;
        }
        print_outcome(cx, &change.risks, change.done)
    })
}

fn or_none(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "none".to_owned(), |value| value.to_string())
}
