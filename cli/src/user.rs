//! `kauri user`: users who log in with a password, and super users.
//!
//! Invariant: a password that is generated is printed once, alone on standard output, and stored nowhere.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand, builder::NonEmptyStringValueParser};
use kauri::security::{random_bytes, read_secret};
use kauri_client::{
    Admin,
    admin::{Acl, AclFilter, Changed, ScramCredential, Users},
};
use kauri_core::security::ADMIN;
use kauri_protocol::{
    acl::Permission,
    error::ErrorCode,
    sasl::{
        Mechanism, Secret,
        scram::{self, Hash},
    },
};
use serde_json::{Value, json};

use super::{
    acl::USER_PREFIX,
    cluster::{Cluster, block_on, failed, print_change},
    failure::{CommandError, ExitStatus, Failure},
    say, say_bytes,
    table::columns,
};

const ITERATIONS: u32 = 4096;

/// Adds, lists and removes users, and sets their passwords
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
                        kauri user add bob\n  \
                        kauri user list\n  \
                        kauri user remove bob")]
pub(super) struct User {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Add(Add),
    Password(Password),
    Remove(Remove),
    List(List),
}

/// Adds a user, who may do nothing until `kauri acl allow` says so
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  (umask 077; kauri user add bob > bob.password)\n  \
                        kauri user add alice --super --new-password-file alice.password")]
struct Add {
    /// The new user
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Allow the user everything, whatever other rules say
    #[arg(long = "super")]
    is_super: bool,
    /// The user's password; without it one is generated and printed
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    #[command(flatten)]
    cluster: Cluster,
}

/// Sets a new password, or prints that of kauri-admin, which is derived from the cluster key
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri user password\n  kauri user password bob --new-password-file bob.password")]
struct Password {
    /// The user
    #[arg(default_value = ADMIN)]
    name: String,
    /// The new password; without it one is generated and printed
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    #[command(flatten)]
    cluster: Cluster,
}

/// Removes a user's password and allow rules, and closes the user's connections
#[derive(Debug, Args)]
#[command(
    after_help = "Rules that deny stay. So do rules for all users, which still hold for a certificate or a token.\n\n\
                        Examples:\n  kauri user remove bob\n  kauri user remove CN=billing,O=Example"
)]
struct Remove {
    /// The user, who need not have a password
    name: String,
    #[command(flatten)]
    cluster: Cluster,
}

/// Lists users who have a password or are super users
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri user list\n  kauri user list --json")]
struct List {
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Why `kauri user` fails.
#[derive(Debug, thiserror::Error)]
enum UserError {
    #[error("user {0} exists already; `kauri user password {0}` sets a new password")]
    UserExists(String),
    #[error("user {0} does not exist; `kauri user list` shows those that do")]
    NoUser(String),
    #[error("`{0}` is not the name of one user; `kauri acl` changes rules for all users")]
    NotOneUser(String),
    #[error("kauri-admin is built in and cannot be changed; its password changes with the cluster key")]
    AdminIsBuiltIn,
    #[error("--new-password-file: {} is empty; write a password to it, or leave the flag out", .0.display())]
    EmptyPassword(PathBuf),
}

impl CommandError for UserError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::NotOneUser(_) | Self::AdminIsBuiltIn | Self::EmptyPassword(_) => ExitStatus::Usage,
            Self::UserExists(_) | Self::NoUser(_) => ExitStatus::Failed,
        }
    }
}

impl User {
    pub(super) fn run(self) -> Result<(), Failure> {
        block_on(async {
            match self.action {
                Action::Add(add) => add.run().await,
                Action::Password(password) => password.run().await,
                Action::Remove(remove) => remove.run().await,
                Action::List(list) => list.run().await,
            }
        })
    }
}

impl Add {
    async fn run(self) -> Result<(), Failure> {
        let (name, admin) = (changeable(&self.name)?, self.cluster.admin()?);
        if users(&admin).await?.contains_key(name) {
            return Err(UserError::UserExists(name.to_owned()).into());
        }
        let changed = set_password(&admin, name, self.new_password_file.as_deref()).await?;
        print_change(&format!("added user {name}"), &changed);
        if self.is_super {
            let created = admin.create_acls([Acl::super_user(&format!("{USER_PREFIX}{name}"))]).await;
            let changed = created.map_err(failed(format!("user {name} could not be made a super user")))?;
            print_change(&format!("{name} is a super user"), &changed);
        }
        Ok(())
    }
}

impl Password {
    async fn run(self) -> Result<(), Failure> {
        if without_prefix(&self.name) == ADMIN && self.new_password_file.is_none() {
            return print(&self.cluster.access()?.admin_password()?);
        }
        let (name, admin) = (changeable(&self.name)?, self.cluster.admin()?);
        if !users(&admin).await?.contains_key(name) {
            return Err(UserError::NoUser(name.to_owned()).into());
        }
        let changed = set_password(&admin, name, self.new_password_file.as_deref()).await?;
        print_change(&format!("user {name} has a new password"), &changed);
        Ok(())
    }
}

impl Remove {
    async fn run(self) -> Result<(), Failure> {
        let (name, admin) = (changeable(&self.name)?, self.cluster.admin()?);
        let hashes: Vec<Hash> = users(&admin).await?.remove(name).unwrap_or_default().into_keys().collect();
        if !hashes.is_empty() {
            let changed = match admin.delete_user(name, &hashes).await {
                // An earlier attempt succeeded, but its response was lost.
                Err(error) if error.code() == Some(ErrorCode::ResourceNotFound) => Changed::default(),
                deleted => deleted.map_err(failed(format!("user {name} could not be removed")))?,
            };
            print_change(&format!("removed the password of {name}"), &changed);
        }
        let principal = Some(format!("{USER_PREFIX}{name}").into());
        let filter = AclFilter { principal, permission: Some(Permission::Allow), ..AclFilter::default() };
        let deleted = admin.delete_acls([filter]).await;
        let (rules, changed) = deleted.map_err(failed(format!("the rules of {name} could not be removed")))?;
        if hashes.is_empty() && rules.is_empty() {
            return Err(UserError::NoUser(name.to_owned()).into());
        }
        print_change(&format!("removed rules that allowed {name} something: {}", rules.len()), &changed);
        Ok(())
    }
}

impl List {
    async fn run(self) -> Result<(), Failure> {
        let admin = self.cluster.admin()?;
        let mut all = BTreeMap::<String, (bool, Vec<&str>)>::new();
        for (name, hashes) in users(&admin).await? {
            all.entry(name.into()).or_default().1 = hashes.into_keys().map(|it| Mechanism::Scram(it).name()).collect();
        }
        let filter = AclFilter { principal: None, host: None, ..Acl::super_user("").into() };
        let rules = admin.describe_acls(filter).await.map_err(failed("super users could not be listed"))?;
        for name in rules.iter().map(|rule| without_prefix(&rule.principal)).chain([ADMIN]) {
            all.entry(name.to_owned()).or_default().0 = true;
        }
        if self.json {
            let objects = all.iter().map(|(name, it)| json!({ "name": name, "super": it.0, "mechanisms": it.1 }));
            return say(&format!("{:#}\n", objects.collect::<Value>()));
        }
        let lines = all.iter().map(|(name, (is_super, mechanisms))| {
            let login = match mechanisms.is_empty() {
                false => mechanisms.join(", "),
                true if name == ADMIN => "cluster key".to_owned(),
                true => "no password".to_owned(),
            };
            [name.clone(), if *is_super { "super user" } else { "user" }.to_owned(), login]
        });
        say(&columns(lines))
    }
}

fn without_prefix(name: &str) -> &str {
    name.strip_prefix(USER_PREFIX).unwrap_or(name)
}

/// Strips `User:` from the name. Refuses the built-in administrator, `*` and an empty name.
fn changeable(name: &str) -> Result<&str, Failure> {
    match without_prefix(name) {
        ADMIN => Err(UserError::AdminIsBuiltIn.into()),
        "*" | "" => Err(UserError::NotOneUser(name.to_owned()).into()),
        name => Ok(name),
    }
}

async fn users(admin: &Admin) -> Result<Users, Failure> {
    admin.describe_users().await.map_err(failed("users could not be listed"))
}

async fn set_password(admin: &Admin, name: &str, file: Option<&Path>) -> Result<Changed, Failure> {
    let random = || scram::printable(&random_bytes());
    let password = file.map_or_else(|| Ok(Secret::new(random())), read_secret)?;
    if let Some(path) = file.filter(|_| password.expose().is_empty()) {
        return Err(UserError::EmptyPassword(path.to_owned()).into());
    }
    let credentials = Hash::ALL.map(|hash| ScramCredential::new(hash, &password, random().as_bytes(), ITERATIONS));
    let set = admin.set_user(name, &credentials).await;
    let changed = set.map_err(failed(format!("the password of {name} could not be set")))?;
    if file.is_none() {
        print(&password)?;
    }
    Ok(changed)
}

fn print(password: &Secret) -> Result<(), Failure> {
    say_bytes(password.expose())?;
    say("\n")
}
