//! `migrate`: imports the definitions of a RabbitMQ cluster and drains its queues with shovels.
//!
//! `check`, `changes`, `definitions`, `plan`, `streams` and `compare` make the decisions without I/O.

mod changes;
mod check;
mod compare;
mod definitions;
mod drain;
mod http;
mod plan;
mod queues;
mod rehearsal;
mod source;
mod state;
mod stream_end;
mod streams;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use ureq::http::Method;

use self::check::{Finding, Inventory, Level};
use self::compare::{Outcome, Row};
use self::definitions::Operator;
use self::drain::Drain;
use self::source::Source;
use self::state::{Phase, Record, State};
use crate::cli::MigrateOptions;
use crate::client::{Client, elements, encode_segment};
use crate::exit::{CommandError, Result};
use crate::output::{Table, format_cell};
use crate::run::CommandContext;

/// The node responds only when the whole import has finished.
const IMPORT_TIMEOUT_SECS: u32 = 600;

/// # Errors
/// The exit status is `Data` if the check fails, or if messages are missing or left behind,
/// `Incomplete` if they are unverified, and `Unavailable` or `Timeout` if a broker stays unreachable.
pub(crate) fn migrate(cx: &mut CommandContext<'_>, options: &MigrateOptions) -> Result<()> {
    let started_at = Instant::now();
    let source = Source::connect(options, cx.arguments.request_timeout())?;
    let parameters = http::get(&cx.client, "global-parameters")?;
    let header = source.header(&parameters)?;
    let saved = State::parse(&parameters)?;
    let is_resumed = header.resumes(saved.as_ref().map(|state| &state.header))?;
    if is_resumed && options.rehearse {
        let reason = "this migration has begun; rehearse on another cluster, or use --abort first";
        return Err(CommandError::data(reason));
    }
    let mut state = saved.filter(|_| is_resumed).unwrap_or_else(|| State::new(header));
    // A rehearsal passes over empty queues, so a count must not be older than the command.
    if options.rehearse {
        print_line(cx, "Waiting for current statistics from RabbitMQ ...")?;
        thread::sleep(Duration::from_secs(options.quiet_period.into()));
    }
    let source_queues = source.queues()?;
    let mut findings = source.probe_amqp(&source_queues)?;

    let needs_import = state.header.phase == Phase::Importing;
    if needs_import || options.dry_run {
        let importer = cx.client.with_timeout(cx.arguments.timeout_or(IMPORT_TIMEOUT_SECS));
        let inventory = source.inventory(source_queues.clone())?;
        findings.extend(if options.rehearse {
            rehearsal::announce(&source_queues, options.sample)
        } else {
            rehearsal::check(&cx.client, &parameters, &source_queues)?
        });
        let definitions = run_check(cx, &importer, options, &inventory, findings)?;
        if options.dry_run {
            return Ok(());
        }
        print_line(cx, "Importing definitions ...")?;
        if options.rehearse {
            let skipped = http::retry(|| import(&importer, definitions.clone()))?;
            return rehearsal::run(cx, &source, options, &skipped);
        }
        http::retry(|| rehearsal::forget(&cx.client, &parameters, &options.only_vhosts))?;
        if !is_resumed {
            http::retry(|| state::delete(&cx.client))?;
        }
        http::retry(|| state.save(&cx.client))?;
        for key in http::retry(|| import(&importer, definitions.clone()))? {
            state.insert(key, Record { is_skipped: true, ..Record::default() });
        }
    } else {
        print_warnings(&findings);
        for record in state.records.values_mut() {
            record.was_resumed |= state.header.phase == Phase::Draining;
        }
        print_line(cx, "Resuming the migration. Definitions are not imported again.")?;
    }
    state.header.phase = Phase::Draining;
    http::retry(|| state.save(&cx.client))?;

    let snapshot = Drain::new(&source, options, source_queues, started_at).run(cx, &mut state)?;
    let delayed = check::delayed_messages(&http::retry(|| source.exchanges())?);
    print_warnings(&delayed);
    state.header.phase = Phase::Finished;
    http::retry(|| state.save(&cx.client))?;
    let rows = compare::compare(&state.records, &snapshot);
    print_comparison(cx, &state, &rows)?;
    compare::verdict(&rows, !delayed.is_empty())?;
    cx.print_info("The migration has finished.")
}

fn print_warnings(findings: &[Finding]) {
    for finding in findings {
        eprintln!("Warning: {finding}");
    }
}

/// Prints the findings, and returns the definitions to import.
fn run_check(
    cx: &mut CommandContext<'_>,
    importer: &Client,
    options: &MigrateOptions,
    inventory: &Inventory,
    other_findings: Vec<Finding>,
) -> Result<Value> {
    let operator = fetch_operator(&cx.client)?;
    let (definitions, mut findings) =
        definitions::prepare(inventory, &options.only_vhosts, operator.as_ref());
    let report = http::send(importer, Method::POST, "dry-run/definitions", Some(&definitions))?;
    findings.extend(check::check(inventory, &options.source_user, elements(&report["objects"])));
    findings.extend(other_findings);
    let config_path = format!("nodes/{}/config", encode_segment(&cx.node_name()?));
    let config = http::get(&cx.client, &config_path)?;
    findings.extend(changes::check(inventory, &definitions, &config));
    findings.push(check::message_limits(&config));
    findings.sort_by_key(|finding| finding.level);
    if options.dry_run || cx.arguments.formatter.is_table() {
        let rows = findings.iter().map(Finding::to_row).collect();
        cx.print(&Table::new(&Finding::COLUMNS, rows))?;
        cx.out.flush()?;
    } else {
        // Machine-readable output is a single table, the comparison.
        for finding in &findings {
            eprintln!("{}: {finding}", finding.level.as_str());
        }
    }
    if findings.iter().any(|finding| finding.level == Level::Error) {
        return Err(CommandError::data("the check found errors; fix them and run it again"));
    }
    Ok(definitions)
}

/// The user who runs the command, if an import could change that user.
fn fetch_operator(client: &Client) -> Result<Option<Operator>> {
    if client.user()?.is_empty() {
        return Ok(None);
    }
    let user = http::get(client, "whoami")?;
    if user["is_internal_user"] == false {
        return Ok(None);
    }
    let name = text(&user, "name").to_owned();
    let permissions = http::get(client, "permissions")?;
    let own = elements(&permissions).iter().filter(|entry| text(entry, "user") == name);
    let vhosts = own.map(|entry| text(entry, "vhost").to_owned()).collect();
    Ok(Some(Operator { name, vhosts }))
}

/// Returns the queues that the import has skipped.
fn import(client: &Client, mut definitions: Value) -> Result<BTreeSet<queues::Key>> {
    let existing = http::get(client, "queues?columns=vhost&disable_stats=true")?;
    let in_use: BTreeSet<&str> =
        elements(&existing).iter().map(|queue| text(queue, "vhost")).collect();
    definitions::add_placement_policies(&mut definitions, &in_use);
    let response = http::send(client, Method::POST, "definitions", Some(&definitions));
    delete_placement_policies(client)?;
    Ok(definitions::skipped_queues(elements(&response?["skipped"])))
}

fn delete_placement_policies(client: &Client) -> Result<()> {
    let name = definitions::PLACEMENT_POLICY;
    let policies = http::get(client, "policies")?;
    for policy in elements(&policies).iter().filter(|policy| policy["name"] == name) {
        let vhost = encode_segment(text(policy, "vhost"));
        http::delete(client, &format!("policies/{vhost}/{name}"))?;
    }
    Ok(())
}

pub(crate) fn abort(cx: &mut CommandContext<'_>) -> Result<()> {
    // The state goes first, so that a running command stops instead of replacing the shovels.
    // Only administrators see it, so this must fail for others before it seems to be absent.
    http::get(&cx.client, "users")?;
    state::delete(&cx.client)?;
    let shovels = plan::parse_shovels(&http::get(&cx.client, "shovels")?);
    for key in shovels.keys() {
        http::delete(&cx.client, &plan::shovel_path(key))?;
    }
    delete_placement_policies(&cx.client)?;
    cx.print_info(&format!(
        "Deleted {} shovels and the saved state. Imported definitions and moved messages stay.",
        shovels.len()
    ))
}

fn print_comparison(cx: &mut CommandContext<'_>, state: &State, rows: &[Row]) -> Result<()> {
    let is_table = cx.arguments.formatter.is_table();
    let shown = rows.iter().filter(|row| !is_table || row.outcome != Outcome::Equal);
    let shown: Vec<Value> = shown.map(|row| json!(row)).collect();
    cx.print_columns(&shown, &compare::COLUMNS)?;
    cx.print_result(&compare::totals(rows))?;
    for (key, record) in &state.records {
        for message in &record.unforwardable_messages {
            let detail = format!("not forwarded: {message}");
            print_warnings(&[Finding::about(Level::Warning, "queue", key, &detail)]);
        }
    }
    Ok(())
}

/// Prints a progress line at once, escaping control characters in the names that it contains.
fn print_line(cx: &mut CommandContext<'_>, line: &str) -> Result<()> {
    cx.print_info(&format_cell(&Value::from(line)))?;
    Ok(cx.out.flush()?)
}

/// A string field of a JSON object; empty if it is missing.
fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}

/// Whether `--only-vhost` includes `vhost`.
fn is_selected(only_vhosts: &[String], vhost: &str) -> bool {
    only_vhosts.is_empty() || only_vhosts.iter().any(|name| name == vhost)
}
