//! `cert`: manages a certificate authority, and the certificates of members and clients.

mod authority;
mod check;
mod subject;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use clap::builder::StringValueParser;
use stentor_client::raw::settings::{CA_CERTIFICATE, CA_KEY, CERTIFICATE, KEY};
use stentor_conventions::tls::files;

use self::authority::{Authority, Issued, Serial};
use self::subject::Subject;
use crate::failure::{CliFailure, Exit, Result, io_text};
use crate::flags::ListItem;
use crate::go;
use crate::moment::date;
use crate::print::show;

const CA_VALIDITY: Duration = Duration::from_secs(3_650 * 86_400);
const VALIDITY: Duration = Duration::from_secs(730 * 86_400);

/// The list of revoked certificates, which the server reads from its `--cert-dir`.
const CA_REVOKED: &str = "ca.crl";

/// File that records the serial number and owner of every issued certificate, one per line. Revocation needs it, since
/// a certificate stays valid after a renewal has replaced its file.
const CA_ISSUED: &str = "ca.issued";

const PUBLIC_MODE: u32 = 0o644;
const PRIVATE_MODE: u32 = 0o600;

/// Create, renew and revoke certificates for members and clients
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each certificate gets a directory with ca.crt, tls.crt and tls.key, for --cert-dir of the server and
of this program. Only these commands need ca.key: whoever has it can do everything in the cluster.

Examples:
  stentorctl cert ca --members m1=10.0.0.1,m2=10.0.0.2,m3=10.0.0.3 --clients root
  stentorctl cert member m4 10.0.0.4 m4.example.org
  stentorctl cert client billing --valid-for 90d
  stentorctl cert renew")]
pub(crate) struct CertArgs {
    #[command(subcommand)]
    command: CertCommand,
    /// Directory of the CA and all certificates
    #[arg(long, global = true, default_value = "certs")]
    dir: PathBuf,
    /// Lifetime of the new certificates [default: 3650d for the CA, 730d for others]
    #[arg(long, global = true, value_name = "DURATION", value_parser = lifetime)]
    valid_for: Option<Duration>,
}

#[derive(Debug, clap::Subcommand)]
enum CertCommand {
    /// Create a certificate authority (CA), and optionally its first certificates
    Ca {
        /// Also create certificates for these members; repeat a name to give it several hosts
        #[arg(long, value_name = "NAME[=HOST],...", value_delimiter = ',', value_parser = ListItem(StringValueParser::new()))]
        members: Vec<String>,
        /// Also create certificates for these users
        #[arg(long, value_name = "USER,...", value_delimiter = ',', value_parser = ListItem(StringValueParser::new()))]
        clients: Vec<String>,
        /// Replace an existing CA. Its key is lost, and the new CA doesn't accept its certificates
        #[arg(long)]
        force: bool,
    },
    /// Create the certificate of a member, for clients and for other members
    Member {
        /// Name of the member, and of its directory
        name: String,
        /// All host names and IP addresses at which it is reached; localhost is always included [default: NAME]
        #[arg(value_name = "HOST", value_delimiter = ',', value_parser = ListItem(StringValueParser::new()))]
        hosts: Vec<String>,
        /// Replace an existing certificate and key
        #[arg(long)]
        force: bool,
    },
    /// Create the certificate of a client, which identifies it as a user
    Client {
        /// Name of the user, and of its directory
        #[arg(value_name = "USER")]
        name: String,
        /// Replace an existing certificate and key
        #[arg(long)]
        force: bool,
    },
    /// Replace certificates by new ones of the same CA, with the same names and new keys
    Renew {
        /// Members and users [default: all]
        #[arg(value_name = "NAME")]
        names: Vec<String>,
        /// Renew the CA first. It keeps its key, so earlier certificates remain valid
        #[arg(long)]
        ca: bool,
    },
    /// Revoke all certificates that these members and users have received so far
    #[command(after_help = "\
This writes the file ca.crl. The revocation takes effect once you have copied that file into the --cert-dir of \
every member and relay. They then close the connections of these certificates, and need no restart.")]
    Revoke {
        /// Members and users
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
    /// Check that a server accepts these certificates of clients, whichever tool has created them
    #[command(after_help = "\
This needs neither a server nor any key. It doesn't check revocation lists, or flags that allow only some names.

Example:
  stentorctl cert check /etc/etcd/ca.crt clients/*.crt")]
    Check {
        /// File with the authorities that the server trusts, as in its --trusted-ca-file
        #[arg(value_name = "CA_FILE")]
        authorities: PathBuf,
        /// Files with a client's certificate, followed by any intermediate certificates
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
    },
}

fn lifetime(text: &str) -> Result<Duration, String> {
    let time = go::parse_duration(text)?;
    // Otherwise `12m`, meant as months, would take the cluster down after twelve minutes.
    if time < Duration::from_secs(3_600) {
        Err("the minimum is 1h; write days as in 365d".to_owned())
    } else {
        Ok(time)
    }
}

impl CertArgs {
    pub(crate) fn run(self) -> Result<()> {
        CaDirectory {
            path: self.dir,
            now: SystemTime::now(),
            valid_for: self.valid_for,
        }
        .run(self.command)
    }
}

/// Certificates by the names of their directories.
type Subjects = BTreeMap<String, Subject>;

/// The directory of a CA. Each command checks all of its input before it changes a file.
struct CaDirectory {
    path: PathBuf,
    now: SystemTime,
    valid_for: Option<Duration>,
}

impl CaDirectory {
    fn run(&self, command: CertCommand) -> Result<()> {
        match command {
            CertCommand::Ca {
                members,
                clients,
                force,
            } => self.create_ca(&initial_subjects(&members, &clients)?, force),
            CertCommand::Member { name, hosts, force } => {
                self.create(Subject::member(&name, &hosts)?, name, force)
            }
            CertCommand::Client { name, force } => {
                self.create(Subject::client(&name)?, name, force)
            }
            CertCommand::Renew { names, ca } => self.renew(names, ca),
            CertCommand::Revoke { names } => self.revoke(&names),
            CertCommand::Check { authorities, files } => check::run(&authorities, &files, self.now),
        }
    }

    fn create_ca(&self, subjects: &Subjects, force: bool) -> Result<()> {
        if !force {
            let advice = "To add to this CA, use `cert member` or `cert client`, and to extend it `cert renew --ca`. \
                          --force replaces it by one that accepts none of its certificates";
            refuse_existing(&self.path, [CA_KEY, CA_CERTIFICATE], advice)?;
        }
        for name in subjects.keys() {
            self.check_can_create(name, force)?;
        }

        let (authority, key) = Authority::create(self.now, self.valid_for.unwrap_or(CA_VALIDITY))?;
        write(&self.path, CA_KEY, &key, PRIVATE_MODE)?;
        write(&self.path, CA_CERTIFICATE, &authority.pem, PUBLIC_MODE)?;

        let key_path = self.path.join(CA_KEY);
        let until = date(authority.expires);
        show(format!(
            "{}: CA, valid until {until}. Keep {} secret, and keep a copy\n",
            self.path.display(),
            key_path.display()
        ))?;

        self.issue(&authority, subjects)
    }

    fn create(&self, subject: Subject, name: String, force: bool) -> Result<()> {
        self.check_can_create(&name, force)?;
        self.issue(&self.load_authority()?, &Subjects::from([(name, subject)]))
    }

    fn renew(&self, names: Vec<String>, renews_ca: bool) -> Result<()> {
        let mut authority = self.load_authority()?;

        let names = if names.is_empty() {
            self.certificate_names()?
        } else {
            names
        };
        let mut subjects = Subjects::new();
        for name in names {
            let path = self.directory_of(&name)?.join(CERTIFICATE);
            let subject = authority.subject_of(&read(&path)?).map_err(|cause| {
                let advice = "Name the certificates to renew, or replace this one with --force";
                CliFailure::error(format!("can't renew {}: {cause}. {advice}", path.display()))
            })?;
            subjects.insert(name, subject);
        }

        if renews_ca {
            authority = authority.renew(self.now, self.valid_for.unwrap_or(CA_VALIDITY))?;
            write(&self.path, CA_CERTIFICATE, &authority.pem, PUBLIC_MODE)?;
            show(format!(
                "{}: CA, valid until {}\n",
                self.path.display(),
                date(authority.expires)
            ))?;
        } else if subjects.is_empty() {
            return Err(CliFailure::error(format!(
                "{} has no certificates to renew",
                self.path.display()
            )));
        }

        self.issue(&authority, &subjects)?;
        show("Copy the new files over the old ones. Members use them without a restart\n")
    }

    fn revoke(&self, names: &[String]) -> Result<()> {
        let authority = self.load_authority()?;
        let issued = self.read_issued()?;
        let mut serials = Vec::new();
        for name in names {
            serials.extend(self.serials_of(name, &issued)?);
        }

        let existing_list = self.read_optional(CA_REVOKED)?;
        let list = authority.revoke(existing_list.as_deref(), &serials, self.now)?;
        write(&self.path, CA_REVOKED, &list, PUBLIC_MODE)?;
        for name in self.certificate_names()? {
            write(&self.path.join(name), CA_REVOKED, &list, PUBLIC_MODE)?;
        }

        show(format!(
            "Revoked the certificates of {}. Replace them with `cert renew`, or delete their directories\n\
             Copy {} to the --cert-dir of all members and relays. They need no restart\n",
            names.join(", "),
            self.path.join(CA_REVOKED).display()
        ))
    }

    /// Returns the serial numbers of all certificates ever issued to `name`. `issued` is the text of [`CA_ISSUED`].
    fn serials_of(&self, name: &str, issued: &str) -> Result<Vec<Serial>> {
        let serials: Option<Vec<_>> = issued
            .lines()
            .filter_map(|line| line.split_once(' '))
            .filter(|(_, owner)| *owner == name)
            .map(|(serial, _)| Serial::parse(serial))
            .collect();

        let problem = match serials {
            None => "an invalid line",
            Some(serials) if serials.is_empty() => "no certificate",
            Some(serials) => return Ok(serials),
        };
        let file = self.path.join(CA_ISSUED);
        Err(CliFailure::error(format!(
            "{} has {problem} for {name:?}",
            file.display()
        )))
    }

    /// Issues a certificate for each subject, and writes it to the subject's directory.
    fn issue(&self, authority: &Authority, subjects: &Subjects) -> Result<()> {
        let validity = self.valid_for.unwrap_or(VALIDITY);
        let mut issued = self.read_issued()?;
        let revoked = self.read_optional(CA_REVOKED)?;

        for (name, subject) in subjects {
            let Issued {
                certificate,
                key,
                serial,
                expires,
            } = authority.issue(subject, self.now, validity)?;
            let dir = self.directory_of(name)?;

            // Record the serial number first, so that every certificate on disk can be revoked.
            issued += &format!("{serial} {name}\n");
            write(&self.path, CA_ISSUED, &issued, PUBLIC_MODE)?;

            if let Some(list) = &revoked {
                write(&dir, CA_REVOKED, list, PUBLIC_MODE)?;
            }
            write(&dir, CA_CERTIFICATE, &authority.pem, PUBLIC_MODE)?;
            write(&dir, KEY, &key, PRIVATE_MODE)?;
            write(&dir, CERTIFICATE, &certificate, PUBLIC_MODE)?;

            // The CA's expiry is truncated to whole seconds, hence the tolerance.
            let is_limited_by_ca = self.now + validity > authority.expires + Duration::from_secs(1);
            let note = if is_limited_by_ca {
                ", when the CA expires: extend that with `cert renew --ca`"
            } else {
                ""
            };
            show(format!(
                "{}: {subject}, valid until {}{note}\n",
                dir.display(),
                date(expires)
            ))?;
        }
        Ok(())
    }

    fn load_authority(&self) -> Result<Authority> {
        let certificate = self.path.join(CA_CERTIFICATE);
        let key = self.path.join(CA_KEY);
        if key.try_exists().is_ok_and(|exists| !exists) {
            let advice = "Name the directory of your CA with --dir. For a new cluster, create one with `cert ca`";
            return Err(CliFailure::error(format!(
                "{} doesn't exist. {advice}",
                key.display()
            )));
        }

        Authority::load(&read(&certificate)?, &read(&key)?).map_err(|cause| {
            CliFailure::error(format!(
                "can't use the CA in {}: {cause}",
                self.path.display()
            ))
        })
    }

    /// Returns the text of [`CA_ISSUED`], with a line end after each line.
    fn read_issued(&self) -> Result<String> {
        let contents = self.read_optional(CA_ISSUED)?.unwrap_or_default();
        let text = String::from_utf8(contents).map_err(|cause| {
            let path = self.path.join(CA_ISSUED);
            CliFailure::error(format!("can't read {}: {cause}", path.display()))
        })?;
        // An editor may have removed the last line end, and the next entry would then spoil two.
        Ok(text.lines().flat_map(|line| [line, "\n"]).collect())
    }

    /// Reads a file of the CA that may not exist yet.
    fn read_optional(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let path = self.path.join(name);
        let exists = path.try_exists().map_err(io_failure("read", &path))?;
        if !exists {
            return Ok(None);
        }
        read(&path).map(Some)
    }

    /// Returns the names of all directories with a certificate.
    fn certificate_names(&self) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(io_failure("read", &self.path))? {
            let entry = entry.map_err(io_failure("read", &self.path))?;
            // Include inaccessible directories too, so that their certificates cause an error instead of expiring
            // unnoticed.
            if entry.path().is_dir() && entry.path().join(CERTIFICATE).try_exists().unwrap_or(true)
            {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    fn directory_of(&self, name: &str) -> Result<PathBuf> {
        let reserved = ["", ".", "..", CA_KEY, CA_CERTIFICATE, CA_REVOKED, CA_ISSUED];
        if reserved.contains(&name) || name.contains(|c: char| c == '/' || c.is_control()) {
            return Err(CliFailure::args(format!(
                "{name:?} can't be the name of a directory in {}",
                self.path.display()
            )));
        }
        Ok(self.path.join(name))
    }

    fn check_can_create(&self, name: &str, force: bool) -> Result<()> {
        let dir = self.directory_of(name)?;
        if force {
            return Ok(());
        }

        let advice = "Extend it with `cert renew`, or replace it with --force";
        refuse_existing(&dir, [CERTIFICATE, KEY], advice)
    }
}

/// Parses `--members` and `--clients`.
fn initial_subjects(members: &[String], clients: &[String]) -> Result<Subjects> {
    let mut hosts = BTreeMap::<&str, Vec<String>>::new();
    for member in members {
        let (name, host) = member.split_once('=').unwrap_or((member, member));
        hosts.entry(name).or_default().push(host.to_owned());
    }

    let mut subjects = Subjects::new();
    for (name, hosts) in &hosts {
        subjects.insert((*name).to_owned(), Subject::member(name, hosts)?);
    }

    for name in clients {
        if hosts.contains_key(name.as_str()) {
            return Err(CliFailure::args(format!(
                "{name:?} can't be both a member and a client"
            )));
        }
        subjects.insert(name.clone(), Subject::client(name)?);
    }
    Ok(subjects)
}

/// Returns the earliest expiry of the certificates in a file, or `None` if the file can't be read.
pub(crate) fn expiry(path: &Path) -> Option<SystemTime> {
    files::certificates(&read(path).ok()?)
        .ok()?
        .iter()
        .filter_map(|der| Some(authority::expiry_of(&authority::parse(der)?)))
        .min()
}

fn refuse_existing(dir: &Path, files: [&str; 2], advice: &str) -> Result<()> {
    for file in files {
        let path = dir.join(file);
        if path.symlink_metadata().is_ok() {
            let message = format!("{} exists already. {advice}", path.display());
            return Err(CliFailure::error(message));
        }
    }
    Ok(())
}

fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).map_err(io_failure("read", path))
}

/// Writes a file atomically and durably. Creates its directory if necessary.
fn write(dir: &Path, name: &str, contents: impl AsRef<[u8]>, mode: u32) -> Result<()> {
    let path = dir.join(name);
    fs::create_dir_all(dir).map_err(io_failure("write", &path))?;
    stentor_conventions::durable::replace(&path, contents.as_ref(), mode)
        .map_err(io_failure("write", &path))?;

    // Set the mode explicitly, since the umask might keep the server's user from reading a certificate.
    #[cfg(unix)]
    fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(mode))
        .map_err(io_failure("write", &path))?;
    Ok(())
}

fn io_failure(action: &str, path: &Path) -> impl Fn(io::Error) -> CliFailure {
    move |error| {
        CliFailure::new(
            Exit::Io,
            format!("can't {action} {}: {}", path.display(), io_text(&error)),
        )
    }
}
