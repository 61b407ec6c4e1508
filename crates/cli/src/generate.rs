//! The `generate` subcommand of every program, which writes its man pages and shell completions.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::anyhow;
use clap::{Args, Command, ValueHint};
use clap_complete::{Generator, Shell};
use clap_mangen::Man;

/// The arguments of `generate`.
#[derive(Debug, Args)]
pub struct GenerateFlags {
    /// The directory in which to create the folders man, bash, zsh and fish
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl GenerateFlags {
    /// Writes a man page for `command` and each of its subcommands, and a completion script for
    /// each shell. Each file has the name under which its reader looks for it. Existing files are
    /// replaced.
    ///
    /// # Errors
    /// Fails if a folder or a file cannot be written.
    pub fn run(&self, command: Command) -> anyhow::Result<()> {
        let failed = |error| anyhow!("cannot write to {}: {error}", self.directory.display());
        let folder = |name: &str| {
            let folder = self.directory.join(name);
            fs::create_dir_all(&folder).map(|()| folder).map_err(failed)
        };
        let program = command.get_name().to_owned();
        let mut manual = command.clone().disable_help_subcommand(true);
        manual.build();
        let footer = format!("{program} {}", command.get_version().unwrap_or_default());
        write_man_pages(&manual, &footer, &folder("man")?).map_err(failed)?;

        let mut command = with_file_hints(command);
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command, &program, &mut script);
            let name =
                if shell == Shell::Bash { program.clone() } else { shell.file_name(&program) };
            fs::write(folder(&shell.to_string())?.join(name), script).map_err(failed)?;
        }
        Ok(())
    }
}

/// Writes the man pages of `command` and its subcommands into `folder`.
fn write_man_pages(command: &Command, footer: &str, folder: &Path) -> io::Result<()> {
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        write_man_pages(subcommand, footer, folder)?;
    }
    // The man page would omit the description of an option that only `--help` shows.
    let man =
        Man::new(command.clone().mut_args(|option| option.hide_short_help(false))).source(footer);
    // Turn off hyphenation, because a reader cannot search for or copy a flag or variable that is
    // split across lines.
    let mut page = b".nr HY 0\n".to_vec();
    man.render(&mut page)?;
    fs::write(folder.join(man.get_filename()), page)
}

/// Marks every path in `command` as a file name. With the default hint, bash puts a space instead
/// of a slash after a directory, and does not quote special characters.
fn with_file_hints(command: Command) -> Command {
    command.mut_subcommands(with_file_hints).mut_args(|option| match option.get_value_hint() {
        ValueHint::AnyPath => option.value_hint(ValueHint::FilePath),
        _ => option,
    })
}
