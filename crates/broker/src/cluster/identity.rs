//! Who this node is, kept in its data directory.
//!
//! ```text
//!  leveret identity 2    the format version of the whole data directory
//!  node 3f0c…            drawn at random when the directory is made
//!  boot 17               raised at each start, before anything else is done
//!  start 5b90…           drawn at each start, the oldest first
//!  noted 77d1…           … the last one that the cluster took note of, as far as is known here
//!  start 03ab…           … and the last one is the present one
//!  overtaken             the cluster knows a later start, which did not run on this directory
//!  formed                the journal has a part of a cluster's topology
//!  set 51c8…             the cluster that it belongs to (its data set)
//!  recovering            its recovery has begun and not ended
//!  journal 1c07…         the uid of the node's journal
//!  resync                the journal has lost data, and its Raft logs must not be used
//!  checksum 9a33…
//! ```
//!
//! The file is replaced as a whole and synced, so that no start ever sees an older boot number: what
//! an earlier start has sent can be told from what this one sends.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use model::id::NodeId;

use crate::replicated::numbered::Sender;

const FILE: &str = "identity";
const HEAD: &str = "leveret identity ";
/// The format version of the data directory. Raise it when any stored format changes.
const VERSION: u32 = 2;
/// How many starts are remembered: a node that was away during all of them takes this one for a copy.
const STARTS_MAX: usize = 512;

/// What a data directory says of its node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "one for each optional line of the file")]
pub(crate) struct Raised {
    /// This start of the node.
    pub(crate) me: Sender,
    /// What starts have drawn; see [`PutNode`](metadata::command::PutNode).
    pub(crate) starts: Vec<u64>,
    /// Which of them is the last that the cluster took note of, as far as is known here.
    pub(crate) noted: usize,
    /// The cluster has refused it for good: it is a copy, or was put back from a backup.
    pub(crate) overtaken: bool,
    /// Its journal has to have a part of a cluster's topology.
    pub(crate) formed: bool,
    /// The data set that it is of, or 0; see [`crate::cluster::admission`].
    pub(crate) data_set: u64,
    /// The topology is being recovered: the journal is of use to nobody until that is done.
    pub(crate) recovering: bool,
    /// The uid of the node's journal, once it has one.
    pub(crate) journal: Option<u64>,
    /// The journal has lost data; see [`crate::cluster::resync`].
    pub(crate) resync: bool,
}

impl Raised {
    /// The first start of a node that nobody knows yet, but for its number.
    fn unborn() -> Self {
        let me = Sender { node: NodeId(random()), boot: 0 };
        let (starts, noted, overtaken) = (Vec::new(), 0, false);
        Self {
            me,
            starts,
            noted,
            overtaken,
            formed: false,
            data_set: 0,
            recovering: false,
            journal: None,
            resync: false,
        }
    }
}

/// Raises the boot number in a data directory and returns who this start of the node is. Makes the
/// identity if there is none. `change` is applied in the same write.
///
/// # Errors
/// What is wrong with the file or the directory, for the operator.
pub(crate) fn raise(directory: &Path, change: impl FnOnce(&mut Raised)) -> Result<Raised, String> {
    let mut raised = read(directory)?.unwrap_or_else(Raised::unborn);
    change(&mut raised);
    raised.me.boot += 1;
    raised.starts.push(random());
    if raised.starts.len() > STARTS_MAX {
        // Any but the one that is known to be known.
        let dropped = usize::from(raised.noted == 0);
        raised.starts.remove(dropped);
        raised.noted = raised.noted.saturating_sub(1);
    }
    write(directory, &raised)?;
    Ok(raised)
}

/// What a data directory says of its node; `None`: nothing yet.
///
/// # Errors
/// What is wrong with the file or the directory, for the operator.
pub(crate) fn read(directory: &Path) -> Result<Option<Raised>, String> {
    let path = directory.join(FILE);
    match fs::read_to_string(&path) {
        Ok(text) if version(&text).is_some_and(|found| found != VERSION) => Err(format!(
            "data_dir {} has format version {}, and this build reads only version {VERSION}; \
             nothing was changed. Run the build that wrote it, or start with an empty directory",
            directory.display(),
            version(&text).unwrap_or_default()
        )),
        Ok(text) => parse(&text).map(Some).ok_or_else(|| {
            format!(
                "{} is damaged; restore it from a backup, or start with an empty data directory \
                 and let the node join again",
                path.display()
            )
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

/// Writes that instead.
///
/// # Errors
/// What is wrong with the directory, for the operator.
fn write(directory: &Path, raised: &Raised) -> Result<(), String> {
    let path = directory.join(FILE);
    replace(directory, &path, &print(raised))
        .map_err(|error| format!("{}: {error}", path.display()))
}

/// Durably changes an existing identity.
///
/// # Errors
/// What is wrong with the file or the directory, for the operator.
pub(crate) fn update(directory: &Path, change: impl FnOnce(&mut Raised)) -> Result<(), String> {
    // Several tasks of a node update different fields.
    static UPDATING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _updating = UPDATING.lock();
    let missing = || format!("{} is missing", directory.join(FILE).display());
    let before = read(directory)?.ok_or_else(missing)?;
    let mut after = before.clone();
    change(&mut after);
    if after == before { Ok(()) } else { write(directory, &after) }
}

/// Makes the directory that of another node, which has nothing; returns its number.
///
/// # Errors
/// What is wrong with the directory, for the operator.
pub(crate) fn renew(directory: &Path) -> Result<NodeId, String> {
    let unborn = Raised::unborn();
    write(directory, &unborn)?;
    Ok(unborn.me.node)
}

/// 0 stands for "no node".
fn random() -> u64 {
    loop {
        let id = rand::random();
        if id != 0 {
            return id;
        }
    }
}

fn replace(directory: &Path, path: &Path, text: &str) -> io::Result<()> {
    let fresh = path.with_extension("new");
    let mut file = File::create(&fresh)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&fresh, path)?;
    File::open(directory)?.sync_all()
}

fn print(raised: &Raised) -> String {
    let Raised { me, starts, noted, overtaken, formed, data_set, recovering, journal, resync } =
        raised;
    let mut drawn = String::new();
    for (index, start) in starts.iter().enumerate() {
        let what = if index == *noted { "noted" } else { "start" };
        writeln!(drawn, "{what} {start:016x}").expect("a string takes it");
    }
    if *overtaken {
        drawn.push_str("overtaken\n");
    }
    let formed = if *formed { "formed\n" } else { "" };
    let set = if *data_set == 0 { String::new() } else { format!("set {data_set:016x}\n") };
    let recovering = if *recovering { "recovering\n" } else { "" };
    let (node, boot) = (me.node, me.boot);
    let journal = journal.map(|uid| format!("journal {uid:016x}\n")).unwrap_or_default();
    let resync = if *resync { "resync\n" } else { "" };
    let body = format!(
        "{HEAD}{VERSION}\nnode {node}\nboot {boot}\n{drawn}{formed}{set}{recovering}{journal}{resync}"
    );
    let checksum = crc32fast::hash(body.as_bytes());
    format!("{body}checksum {checksum:08x}\n")
}

/// The text before the checksum, if that is correct.
fn verified(text: &str) -> Option<&str> {
    let (body, checksum) = text.strip_suffix('\n')?.rsplit_once('\n')?;
    let checksum = u32::from_str_radix(checksum.strip_prefix("checksum ")?, 16).ok()?;
    (checksum == crc32fast::hash(format!("{body}\n").as_bytes())).then_some(body)
}

fn version(text: &str) -> Option<u32> {
    verified(text)?.lines().next()?.strip_prefix(HEAD)?.parse().ok()
}

fn parse(text: &str) -> Option<Raised> {
    version(text)?;
    let mut lines = verified(text)?.lines().skip(1);
    let node = u64::from_str_radix(lines.next()?.strip_prefix("node ")?, 16).ok()?;
    let boot = lines.next()?.strip_prefix("boot ")?.parse().ok()?;
    let mut lines = lines.peekable();
    let mut starts = Vec::new();
    let mut noted = 0;
    while let Some((what, start)) = lines.peek().and_then(|line| line.split_once(' ')) {
        match what {
            "start" => {}
            "noted" => noted = starts.len(),
            _ => break,
        }
        starts.push(u64::from_str_radix(start, 16).ok()?);
        lines.next();
    }
    let overtaken = lines.next_if_eq(&"overtaken").is_some();
    let formed = lines.next_if_eq(&"formed").is_some();
    let data_set = match lines.next_if(|line| line.starts_with("set ")) {
        Some(line) => u64::from_str_radix(line.strip_prefix("set ")?, 16).ok()?,
        None => 0,
    };
    let recovering = lines.next_if_eq(&"recovering").is_some();
    let journal = match lines.next_if(|line| line.starts_with("journal ")) {
        Some(line) => Some(u64::from_str_radix(line.strip_prefix("journal ")?, 16).ok()?),
        None => None,
    };
    let resync = lines.next_if_eq(&"resync").is_some();
    let whole = lines.next().is_none() && node != 0;
    let me = Sender { node: NodeId(node), boot };
    whole.then_some(Raised {
        me,
        starts,
        noted,
        overtaken,
        formed,
        data_set,
        recovering,
        journal,
        resync,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raise(directory: &Path) -> Result<Raised, String> {
        super::raise(directory, |_| ())
    }

    #[test]
    fn each_start_raises_the_boot_number_of_the_same_node() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let made = raise(folder.path()).expect("it is made");
        let first = made.me;
        assert!(!made.formed && first.boot == 1 && first.node != NodeId(0));
        let second = raise(folder.path()).expect("it is read");
        assert_eq!(second.me, Sender { boot: 2, ..first });
        assert_eq!((made.starts.len(), second.starts.len()), (1, 2));
        assert_eq!(made.starts[0], second.starts[0]);
        for (formed, data_set, recovering) in
            [(true, 0, false), (true, 7, false), (true, u64::MAX, true), (true, 0, true)]
        {
            let noted = Raised { noted: 1, formed, data_set, recovering, ..second.clone() };
            write(folder.path(), &noted).expect("it is written");
            let next = raise(folder.path()).expect("it is read");
            assert_eq!(
                (next.me, &next.starts[..2]),
                (Sender { boot: 3, ..first }, &*second.starts)
            );
            assert_eq!((next.formed, next.data_set), (formed, data_set));
            assert_eq!((next.recovering, next.noted, next.overtaken), (recovering, 1, false));
        }
        for _ in 0..2 * STARTS_MAX {
            raise(folder.path()).expect("it is read");
        }
        // However often it starts without them, the others know one of these.
        let often = raise(folder.path()).expect("it is read");
        assert_eq!((often.starts.len(), often.noted), (STARTS_MAX, 0));
        assert_eq!(often.starts[0], second.starts[1]);
        update(folder.path(), |identity| identity.overtaken = true).expect("it is written");
        assert!(raise(folder.path()).expect("it is read").overtaken);
        let renewed = renew(folder.path()).expect("it is written");
        let other = raise(folder.path()).expect("it is read");
        assert!(renewed != first.node && !other.formed && other.data_set == 0);
        assert_eq!(other.me, Sender { node: renewed, boot: 1 });
        let other = tempfile::tempdir().expect("a temporary folder");
        assert_ne!(raise(other.path()).expect("it is made").me.node, first.node);
    }

    #[test]
    fn a_damaged_identity_is_refused_and_not_replaced() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        raise(folder.path()).expect("it is made");
        let path = folder.path().join(FILE);
        let whole = fs::read_to_string(&path).expect("it is there");
        let cut = whole.trim_end_matches(|last: char| last.is_ascii_hexdigit() || last == '\n');
        for damaged in ["", cut, &whole.replace("boot 1", "boot 2"), &whole.replace(" 2\n", " 1\n")]
        {
            fs::write(&path, damaged).expect("it can be written");
            assert!(raise(folder.path()).expect_err("it is damaged").contains("is damaged"));
            assert_eq!(fs::read_to_string(&path).expect("it is there"), damaged);
        }
        fs::write(&path, whole).expect("it can be written");
        assert_eq!(raise(folder.path()).expect("it is whole").me.boot, 2);
    }
}
