//! Generates the man page and shell completions from the command-line definition.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use clap::CommandFactory as _;
use clap_mangen::Man;
use rustix::fs::Mode;

use crate::cli::{Arguments, help};
use crate::exit::Result;
use crate::run::CommandContext;

const PROGRAM: &str = "leveretctl";

pub(crate) fn print_completions(
    cx: &mut CommandContext<'_>,
    shell: clap_complete::Shell,
) -> Result<()> {
    // The generator panics on a write error, such as a closed pipe.
    let mut script: Vec<u8> = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), PROGRAM, &mut script);
    Ok(cx.out.write_all(&script)?)
}

/// Writes a single page with a section for each topic.
pub(crate) fn write_page(directory: &Path) -> io::Result<()> {
    let root = Arguments::command();
    let man = Man::new(root.clone()).title("LEVERETCTL").manual("Leveret manual");
    let mut page: Vec<u8> = Vec::new();
    man.render_title(&mut page)?;
    // Lines with long command names can be neither justified nor hyphenated.
    writeln!(page, ".ad l\n.nh")?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    write_examples(&mut page, &root, &man)?;
    man.render_options_section(&mut page)?;
    for (heading, commands) in help::commands_by_topic() {
        writeln!(page, ".SH \"{}\"", heading.to_uppercase())?;
        for command in &commands {
            write_command(&mut page, PROGRAM, command)?;
        }
    }
    // Everyone may read man pages.
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
    fs::create_dir_all(directory)?;
    fs::write(directory.join("leveretctl.1"), page)
}

fn write_command(page: &mut Vec<u8>, parent: &str, command: &clap::Command) -> io::Result<()> {
    let name = format!("{parent} {}", command.get_name());
    if command.has_subcommands() {
        return command.get_subcommands().try_for_each(|child| write_command(page, &name, child));
    }
    writeln!(page, ".SS \"{}\"", name.trim_start_matches(PROGRAM).trim_start())?;
    let man = Man::new(command.clone().bin_name(name).disable_help_flag(true));
    write_paragraph(page, |out| man.render_synopsis_section(out))?;
    write_paragraph(page, |out| man.render_description_section(out))?;
    write_paragraph(page, |out| man.render_options_section(out))?;
    write_examples(page, command, &man)
}

fn write_examples(page: &mut Vec<u8>, command: &clap::Command, man: &Man) -> io::Result<()> {
    if command.get_after_help().is_some() {
        writeln!(page, ".nf")?;
        write_paragraph(page, |out| man.render_extra_section(out))?;
        writeln!(page, ".fi")?;
    }
    Ok(())
}

/// Writes a section of a page as a paragraph, without its heading.
fn write_paragraph(
    page: &mut Vec<u8>,
    render: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut section: Vec<u8> = Vec::new();
    render(&mut section)?;
    for line in String::from_utf8_lossy(&section).lines() {
        writeln!(page, "{}", if line.starts_with(".SH") { ".PP" } else { line })?;
    }
    Ok(())
}
