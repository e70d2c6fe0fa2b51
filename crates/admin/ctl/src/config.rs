//! Commands that show and change the configuration of a running node.

use admin_api::body::cluster::ConfigValue;
use admin_api::view::config::{ConfigSetting, ReloadReport};
use serde_json::json;

use crate::cli::ConfigCommand;
use crate::client::encode_segment;
use crate::exit::{CommandError, Exit, Result};
use crate::output::Table;
use crate::run::CommandContext;

pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &ConfigCommand) -> Result<()> {
    cx.client.allow_relay();
    match command {
        ConfigCommand::Environment => print_environment(cx)?,
        ConfigCommand::Reload => reload(cx)?,
        ConfigCommand::SetConfig { key, value } => set(cx, key, value)?,
        ConfigCommand::SetLogLevel { level } => set(cx, "log.level", log_level(level))?,
        ConfigCommand::SetVmMemoryHighWatermark { limit } => {
            set(cx, "memory.limit", &memory_limit(limit)?)?;
        }
        ConfigCommand::SetDiskFreeLimit { limit } => {
            let [size] = limit.as_slice() else {
                let reason = "give a size, such as 2GB; mem_relative is not supported";
                return Err(CommandError::new(Exit::Usage, reason));
            };
            set(cx, "disk.free_limit", &convert_size(size))?;
        }
    }
    Ok(())
}

fn config_path(node: &str) -> String {
    format!("nodes/{}/config", encode_segment(node))
}

pub(crate) fn print_environment(cx: &mut CommandContext<'_>) -> Result<()> {
    let node = cx.client.target_node()?;
    let keys: Vec<ConfigSetting> = cx.client.get(&config_path(&node))?;
    cx.print_info(&format!("Configuration of node {node} ..."))?;
    cx.print_columns(&keys, &["key", "value", "origin", "reloadable"])
}

fn reload(cx: &mut CommandContext<'_>) -> Result<()> {
    let node = cx.client.target_node()?;
    let body = cx.client.post(&format!("{}/reload", config_path(&node)), &json!({}))?;
    cx.print_body(&body, |cx, ReloadReport { applied, restart_required }| {
        let mut rows = Vec::new();
        for (keys, result) in [(applied, "applied"), (restart_required, "restart required")] {
            rows.extend(keys.into_iter().map(|key| vec![key.into(), result.into()]));
        }
        if rows.is_empty() {
            return cx.print_info(&format!("The configuration of node {node} is unchanged"));
        }
        cx.print_info(&format!("Reloaded the configuration of node {node}"))?;
        cx.print(&Table::new(&["key", "result"], rows))
    })
}

fn set(cx: &mut CommandContext<'_>, key: &str, value: &str) -> Result<()> {
    let node = cx.client.target_node()?;
    let path = format!("{}/{}", config_path(&node), encode_segment(key));
    cx.client.put(&path, &ConfigValue { value: value.to_owned() })?;
    cx.print_info(&format!("Changed {key} on node {node} until the next reload or restart"))
}

/// Translates RabbitMQ's level names. The node validates anything else.
fn log_level(level: &str) -> &str {
    match level {
        "notice" => "info",
        "warning" => "warn",
        "critical" | "alert" | "emergency" => "error",
        "none" => "off",
        other => other,
    }
}

fn memory_limit(words: &[String]) -> Result<String> {
    let fraction = match words {
        [keyword, size] if keyword == "absolute" => return Ok(convert_size(size)),
        [fraction] => fraction.parse::<f64>().ok().filter(|value| (0.0..=1.0).contains(value)),
        _ => None,
    };
    let fraction = fraction.ok_or_else(|| {
        CommandError::new(Exit::Usage, "give a fraction from 0 to 1, or `absolute SIZE`")
    })?;
    // Rounding hides binary fractions, as in 0.07 * 100 = 7.000000000000001.
    let percent = (fraction * 1e6).round() / 1e4;
    // A limit of 0 blocks all publishers, and is valid only as a size.
    Ok(if percent > 0.0 { format!("{percent}%") } else { "0".to_owned() })
}

/// Completes RabbitMQ's units, such as `G` and `Gi`. A number without one counts bytes.
fn convert_size(size: &str) -> String {
    if size.ends_with(['b', 'B', '%']) { size.to_owned() } else { format!("{size}B") }
}
