//! `kauri profile`, and the choice of the cluster that a client command acts on.
//!
//! Invariant: flags, variables and the current profile are never mixed. The first of them that names a cluster
//! decides, so a profile's credentials go to another address only if one command line names both.

mod store;

use std::env;

use clap::{ArgGroup, Args, Subcommand};
use kauri_core::config::Endpoint;
use serde_json::{Value, json};

use self::store::{ProfileError, Store};
use super::{
    access::Access,
    failure::Failure,
    moves::note,
    origin::{BOOTSTRAP_VARIABLE, Origin},
    say,
    schema::RegistryAddress,
    table::columns,
};

pub(super) const REGISTRY_VARIABLE: &str = "KAURI_REGISTRY";
const PROFILE_VARIABLE: &str = "KAURI_PROFILE";

// The flags that a profile holds. A doc comment would replace the description of commands that flatten this.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct Profile {
    /// Addresses of the cluster; one reachable node is enough [default: $KAURI_BOOTSTRAP, a profile, the local node if
    /// its cluster key is found, or 127.0.0.1:9092]
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    pub(super) bootstrap: Vec<Endpoint>,
    #[command(flatten)]
    pub(super) access: Access,
    // Only the commands that use a registry have its flags.
    #[arg(skip)]
    pub(super) registry: RegistryAddress,
}

// The flags that choose a cluster.
#[derive(Clone, Debug, Args)]
pub(super) struct Choice {
    /// Take the addresses and the login from this profile [default: $KAURI_PROFILE, or that of `kauri profile use`]
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
    #[command(flatten)]
    flags: Profile,
}

impl Choice {
    pub(super) fn names_profile(&self) -> bool {
        self.profile.is_some()
    }

    /// The addresses and credentials to use. The addresses are empty if nothing names any.
    pub(super) fn resolve(&self) -> Result<(Profile, Origin), Failure> {
        let flags = &self.flags;
        let (name, chosen_by) = match (&self.profile, flags.bootstrap.is_empty()) {
            (Some(name), _) => (name.clone(), "--profile"),
            (None, false) => return Ok((flags.clone(), Origin::Flag)),
            (None, true) => match (variable(BOOTSTRAP_VARIABLE)?, variable(PROFILE_VARIABLE)?) {
                (Some(_), Some(_)) => return Err(ProfileError::BothVariables.into()),
                (Some(list), None) => {
                    let bootstrap = list.split(',').map(|address| address.trim().parse::<Endpoint>());
                    let bootstrap = bootstrap.collect::<Result<_, _>>();
                    let bootstrap =
                        bootstrap.map_err(|error| ProfileError::Variable(BOOTSTRAP_VARIABLE, error.to_string()))?;
                    return Ok((Profile { bootstrap, ..flags.clone() }, Origin::Variable));
                }
                (None, Some(name)) => (name, PROFILE_VARIABLE),
                (None, None) => match Store::find().map_or(Ok(None), |store| store.current())? {
                    Some(name) => (name, "`kauri profile use`"),
                    None => return Ok((flags.clone(), Origin::Default)),
                },
            },
        };
        let Profile { bootstrap, access, registry } = Profile::read(&name)?;
        let access = flags.access.overriding(access);
        Ok(if flags.bootstrap.is_empty() {
            (Profile { bootstrap, access, registry }, Origin::Profile(name, chosen_by))
        } else {
            (Profile { access, registry, ..flags.clone() }, Origin::Flag)
        })
    }
}

/// An empty variable is an error: a script that failed to fill it must not act on another cluster.
pub(super) fn variable(name: &'static str) -> Result<Option<String>, ProfileError> {
    match env::var(name) {
        Ok(value) if value.is_empty() => {
            Err(ProfileError::Variable(name, "it is empty; fill it or unset it".to_owned()))
        }
        Ok(value) => Ok(Some(value)),
        Err(env::VarError::NotPresent) => Ok(None),
        Err(env::VarError::NotUnicode(_)) => Err(ProfileError::Variable(name, "it is not UTF-8".to_owned())),
    }
}

impl Profile {
    pub(super) fn read(name: &str) -> Result<Self, Failure> {
        Store::find()?.read(name)
    }

    fn addresses(&self) -> String {
        self.bootstrap.iter().map(Endpoint::to_string).collect::<Vec<_>>().join(",")
    }

    /// The keys that are set, with their values.
    fn entries(&self) -> Vec<(&'static str, Value)> {
        [("bootstrap", self.addresses().into())]
            .into_iter()
            .chain(self.access.entries())
            .chain(self.registry.entries())
            .collect()
    }

    fn json(&self) -> Value {
        self.entries().into_iter().collect()
    }
}

/// Keeps the addresses and logins of clusters under names
#[derive(Debug, Args)]
#[command(after_help = "A client command acts on the cluster that the first of these names:\n  \
                        1. --profile or --bootstrap; with both, the profile's login at that address\n  \
                        2. $KAURI_PROFILE or $KAURI_BOOTSTRAP\n  \
                        3. the profile of `kauri profile use`\n  \
                        4. the local node if its cluster key is found, or 127.0.0.1:9092\n\
                        Profiles are files in ~/.config/kauri/profiles. They hold the paths of secrets, never a secret.\n\n\
                        Examples:\n  \
                        kauri profile save prod --bootstrap one:9092 --ca ca.pem --user bob --password-file bob.password\n  \
                        kauri topic list --profile prod\n  \
                        kauri profile use prod\n  \
                        kauri profile show")]
pub(super) struct ProfileCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Save(Save),
    Use(Use),
    List(List),
    Show(Show),
    Delete(Delete),
}

/// Creates or replaces a profile
#[derive(Debug, Args)]
#[command(
    mut_arg("bootstrap", |flag| flag.required(true).help("Addresses of the cluster; one reachable node is enough")),
    after_help = "The files must be readable. The cluster is not contacted.\n\n\
                  Examples:\n  \
                  kauri profile save local --bootstrap 127.0.0.1:9092 --plaintext\n  \
                  kauri profile save prod --bootstrap one:9092 --ca ca.pem --user bob --password-file bob.password"
)]
struct Save {
    name: String,
    #[command(flatten)]
    profile: Profile,
    #[command(flatten)]
    registry: RegistryAddress,
}

/// Makes a profile the default of all client commands, in every shell
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("which").required(true),
    after_help = "For one shell only, set KAURI_PROFILE.\n\nExamples:\n  kauri profile use prod\n  kauri profile use --none"
)]
struct Use {
    #[arg(group = "which")]
    name: Option<String>,
    /// Use no profile by default
    #[arg(long, group = "which")]
    none: bool,
}

/// Lists the profiles; * marks that of `kauri profile use`
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri profile list\n  kauri profile list --json")]
struct List {
    /// Print a JSON array
    #[arg(long)]
    json: bool,
}

/// Shows which cluster a client command would act on, and why
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri profile show\n  kauri profile show --profile prod --json")]
struct Show {
    /// Print a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    choice: Choice,
}

/// Deletes a profile, but not the files that it names
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kauri profile delete prod")]
struct Delete {
    name: String,
}

impl ProfileCommand {
    pub(super) fn run(self) -> Result<(), Failure> {
        match self.action {
            Action::Save(Save { name, profile, registry }) => {
                registry.load(None)?;
                let profile = Profile { registry, ..profile };
                let store = Store::find()?;
                profile.access.load()?;
                store.write(&name, &profile)?;
                let path = store.path(&name)?;
                note(&format!(
                    "saved {}; choose it with --profile {name} or `kauri profile use {name}`",
                    path.display()
                ));
                Ok(())
            }
            Action::Use(Use { name, .. }) => {
                let store = Store::find()?;
                name.as_deref().map(|name| store.read(name)).transpose()?;
                store.set_current(name.as_deref())?;
                for name in [BOOTSTRAP_VARIABLE, PROFILE_VARIABLE] {
                    if variable(name)?.is_some() {
                        note(&format!("{name} is set, and takes precedence in this shell"));
                    }
                }
                Ok(())
            }
            Action::List(list) => list.run(),
            Action::Show(show) => show.run(),
            Action::Delete(Delete { name }) => Store::find()?.delete(&name),
        }
    }
}

impl List {
    fn run(self) -> Result<(), Failure> {
        let store = Store::find()?;
        let (current, mut rows, mut objects) = (store.current()?, Vec::new(), Vec::new());
        for name in store.names()? {
            let (profile, is_current) = (store.read(&name)?, current.as_ref() == Some(&name));
            objects.push(json!({ "name": name, "current": is_current, "settings": profile.json() }));
            rows.push([format!("{} {name}", if is_current { '*' } else { ' ' }), profile.addresses()]);
        }
        if self.json {
            return say(&format!("{:#}\n", Value::from(objects)));
        }
        if rows.is_empty() {
            note("there are no profiles; `kauri profile save` creates one");
        }
        say(&columns(rows.into_iter()))
    }
}

impl Show {
    fn run(self) -> Result<(), Failure> {
        let (mut profile, origin) = self.choice.resolve()?;
        profile.bootstrap = super::cluster::or_local(&profile.bootstrap, profile.access.load()?.node);
        profile.access = profile.access.with_found_key();
        let from = match &origin {
            Origin::Profile(_, chosen_by) => format!("{origin}, chosen by {chosen_by}"),
            Origin::Default => "the default".to_owned(),
            Origin::Flag | Origin::Variable => origin.to_string(),
        };
        if self.json {
            return say(&format!("{:#}\n", json!({ "from": from, "settings": profile.json() })));
        }
        let text = |value: Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let entries = profile.entries().into_iter().map(|(key, value)| [key.to_owned(), text(value)]);
        say(&columns([["from".to_owned(), from]].into_iter().chain(entries)))
    }
}
