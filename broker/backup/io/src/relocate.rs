//! `vela relocate`: moves a stopped broker's backup and offloaded files to another bucket prefix.

use std::cell::RefCell;
use std::path::Path;

use vela_backup::format::{Binding, File, Run};
use vela_backup::{Applicant, Directory, Error, Relocated, Relocation};
use vela_base::format::Format;
use vela_config::Settings;
use vela_log_io::file::offloaded_files;
use vela_log_io::lock::DataDir;
use vela_object_store_io::{connect, local, prepare, run};

use crate::Progress;
use crate::source::writer;

struct Stopped {
    data: DataDir,
    binding: RefCell<Binding>,
    offloaded: Vec<File>,
}

impl Directory for Stopped {
    fn format(&self) -> Format {
        self.data.format()
    }

    fn binding(&self) -> Binding {
        self.binding.borrow().clone()
    }

    async fn bind(&self, binding: Binding) -> Result<(), Error> {
        self.data.rebind(&binding).map_err(local)?;
        self.binding.replace(binding);
        Ok(())
    }

    fn has_offloaded(&self) -> bool {
        !self.offloaded.is_empty()
    }

    fn offloaded(&self) -> Vec<Run> {
        let runs = self.offloaded.iter().flat_map(|file| &file.runs);
        runs.copied().collect()
    }

    /// Always false, because the logs are not open here. The next broker start compares them with
    /// the backup.
    fn lacks(&self, _: u32, _: u64, _: u64) -> bool {
        false
    }
}

/// Binds the configured data directory to the configured bucket prefix. Offloaded files are copied
/// from `from` (a copy of the old prefix) if given, and otherwise from the old prefix. If
/// `salvages` is set, lost objects are skipped.
///
/// # Errors
/// Same as [`Relocation::run`]. Also fails if the directory is in use or damaged.
pub fn relocate(
    settings: &Settings,
    from: Option<&str>,
    salvages: bool,
    progress: Progress<'_>,
) -> Result<Relocated, Error> {
    move_directory(settings, from, salvages, false, progress)
}

/// Performs a dry run of [`relocate`]. The caller must have checked that no `vela reshard` is
/// unfinished.
///
/// # Errors
/// Same as `relocate`.
pub fn check_relocation(
    settings: &Settings,
    from: Option<&str>,
    salvages: bool,
) -> Result<Relocated, Error> {
    move_directory(settings, from, salvages, true, &|_, _, _| {})
}

fn move_directory(
    settings: &Settings,
    from: Option<&str>,
    salvages: bool,
    is_dry_run: bool,
    progress: Progress<'_>,
) -> Result<Relocated, Error> {
    let (to, dir) = (connect(settings)?, Path::new(&settings.data_dir));
    let (data, damage) = DataDir::inspect(dir, !is_dry_run).map_err(local)?;
    if let Some(damage) = damage {
        return Err(local(format!("{damage}. Run `vela repair` first")));
    }
    let binding = data.binding().map_err(local)?;
    let offloaded = offloaded_files(dir, data.shards()).map_err(local)?;
    if binding.url.is_empty() && !offloaded.is_empty() {
        return Err(local(
            "the data directory has lost the file `bucket`, which says whose objects its offloaded files are. Use `vela restore`",
        ));
    }
    let mut old = settings.clone();
    if !offloaded.is_empty() {
        old.storage_url = Some(from.unwrap_or(&binding.url).to_owned());
    }
    let from = connect(&old)?;
    let (url, writer) = (to.0.report().status().url, writer(dir)?);
    if url != binding.url && !is_dry_run {
        prepare(settings, dir).map_err(Error::Refused)?;
    }
    let binding = RefCell::new(binding);
    let relocation = Relocation {
        directory: &Stopped {
            data,
            binding,
            offloaded,
        },
        from: (&from, &from.0.report().status().url),
        to: &to,
        applicant: &Applicant { url, writer },
        salvages,
    };
    match is_dry_run {
        true => run(relocation.dry_run()),
        false => run(relocation.run(|done, all| progress("copying", done, all))),
    }
}
