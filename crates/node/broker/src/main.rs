//! Entry point of the `leveret` server.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::ExitCode;

use broker::cli::{
    Cli, Command, ConfigCommand, ConfigSources, check_config, convert_config, recover_metadata,
    reincarnate,
};
use broker::reload::Reloader;
use clap::{CommandFactory as _, Parser};
use config::rabbitmq::Notice;
use rustix::fs::Mode;
use tikv_jemallocator::Jemalloc;

/// jemalloc returns freed memory to the OS. The system allocator retained a gigabyte after a
/// backlog of that size had drained.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// Returns freed memory within half a second, so that resident memory falls after a backlog drains.
/// As a symbol, this also applies to builds that do not read the repository's Cargo configuration.
// SAFETY: jemalloc declares this name as a weak `const char *`, and nothing else defines it.
#[expect(unsafe_code, reason = "jemalloc reads its options from this symbol")]
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_OPTIONS: &u8 =
    &b"background_thread:true,dirty_decay_ms:500,muzzy_decay_ms:0,narenas:4\0"[0];

fn main() -> ExitCode {
    // Files hold messages and password hashes. The umask also covers those that RocksDB creates.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let cli = Cli::parse();
    match cli.command {
        None => run(&cli.sources),
        Some(Command::Run(sources)) => run(&sources),
        Some(Command::RecoverMetadata(arguments)) => recover_metadata(&arguments),
        Some(Command::Completions { shell }) => {
            clap_complete::generate(shell, &mut Cli::command(), "leveret", &mut std::io::stdout());
            ExitCode::SUCCESS
        }
        Some(Command::Man { directory }) => write_man_pages(&directory),
        Some(Command::Reincarnate { directory, force }) => reincarnate(&directory, force),
        Some(Command::Config { command: ConfigCommand::Check(sources) }) => check_config(&sources),
        Some(Command::Config { command: ConfigCommand::Convert { path } }) => convert_config(&path),
    }
}

fn write_man_pages(directory: &Path) -> ExitCode {
    // Everyone may read man pages.
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
    let written = std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), directory));
    if let Err(error) = written {
        eprintln!("failed to write the man pages to {}: {error}", directory.display());
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(sources: &ConfigSources) -> ExitCode {
    match sources.load_or_report() {
        Ok((config, effective)) => {
            broker::logging::init(&config.log);
            effective.notices.iter().for_each(Notice::log);
            let code = broker::run::run(config, Reloader::new(sources.clone(), effective));
            broker::logging::flush();
            if code == ExitCode::from(broker::run::RESTART) {
                // The process keeps its ID, so a container or service does not end.
                let arguments: Vec<_> = std::env::args_os().collect();
                let error = std::process::Command::new(&arguments[0]).args(&arguments[1..]).exec();
                eprintln!("failed to start again: {error}; start the node yourself");
            }
            // Other threads may still be using or closing the metadata store. A normal exit would
            // destroy RocksDB's static objects under them, which can abort the process.
            signal_hook::low_level::exit(i32::from(code != ExitCode::SUCCESS))
        }
        Err(status) => status,
    }
}
