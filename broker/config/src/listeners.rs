//! The value types of the settings `advertisedListeners` and `bindAddresses`.

use super::Value;
use crate::endpoints::Endpoint;

fn read_advertised(text: &str) -> Result<Vec<Endpoint>, String> {
    let endpoints = Endpoint::list(text)?;
    advertised(&endpoints)?;
    Ok(endpoints)
}

fn show(endpoints: &[Endpoint]) -> String {
    let endpoints: Vec<String> = endpoints.iter().map(ToString::to_string).collect();
    endpoints.join(",")
}

/// The addresses that lookups return, by listener.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AdvertisedListeners(pub Vec<Endpoint>);

/// Checks that each listener has one address per scheme, and that no two listeners share an
/// address.
fn advertised(endpoints: &[Endpoint]) -> Result<(), String> {
    for (index, each) in endpoints.iter().enumerate() {
        if each.port == 0 {
            return Err(format!(
                "\"{each}\" has port 0, which clients cannot connect to"
            ));
        }
        for before in endpoints.iter().take(index) {
            let same_name = before.listener == each.listener;
            if same_name && before.scheme == each.scheme {
                return Err(format!(
                    "listener {} has two addresses for {}://",
                    each.listener, each.scheme
                ));
            }
            if !same_name && before.host == each.host && before.port == each.port {
                return Err(format!(
                    "listeners {} and {} have the same address {}:{}",
                    before.listener, each.listener, each.host, each.port
                ));
            }
        }
    }
    Ok(())
}

impl Value for AdvertisedListeners {
    fn parse(text: &str, _: Option<(u64, u64)>) -> Option<Self> {
        read_advertised(text).ok().map(Self)
    }

    fn show(&self) -> String {
        show(&self.0)
    }

    fn allowed(_: Option<(u64, u64)>) -> String {
        "a list like external:pulsar://HOST:PORT,external:http://HOST:PORT".to_owned()
    }

    fn fault(text: &str) -> Option<String> {
        read_advertised(text).err()
    }
}

/// Additional addresses that the broker listens on, each bound to a listener.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BindAddresses(pub Vec<Endpoint>);

impl Value for BindAddresses {
    fn parse(text: &str, _: Option<(u64, u64)>) -> Option<Self> {
        Endpoint::list(text).ok().map(Self)
    }

    fn show(&self) -> String {
        show(&self.0)
    }

    fn allowed(_: Option<(u64, u64)>) -> String {
        "a list like external:pulsar://0.0.0.0:6652,external:http://0.0.0.0:8082".to_owned()
    }

    fn fault(text: &str) -> Option<String> {
        Endpoint::list(text).err()
    }
}

#[cfg(test)]
mod tests {
    use crate::{Definition, resolve};

    /// Returns the error message of a startup with this setting value.
    fn refused(name: &'static str, value: &'static str) -> String {
        let flag = move |each: &'static Definition| (each.name == name).then(|| value.to_owned());
        match resolve(&flag, &|_| None) {
            Ok(_) => format!("{value} is taken"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn a_wrong_list_is_refused_with_what_is_wrong() {
        for (value, wrong) in [
            ("pulsar://h:1", "begin with a listener name"),
            (":pulsar://h:1", "begin with a listener name"),
            ("a b:pulsar://h:1", "the name \"a b\""),
            ("a:kafka://h:1", "is neither pulsar://"),
            ("a:h:1", "is neither pulsar://"),
            ("a:pulsar://h", "does not end in HOST:PORT"),
            ("a:pulsar://h:70000", "does not end in HOST:PORT"),
            ("a:pulsar://h:1/path", "does not end in HOST:PORT"),
            ("a:pulsar://::1:1", "does not end in HOST:PORT"),
            ("a:pulsar://u@h:1", "does not end in HOST:PORT"),
            ("a:pulsar://h:0", "port 0"),
            (
                "a:pulsar://h:1,a:pulsar://i:1",
                "two addresses for pulsar://",
            ),
            ("a:pulsar://h:1,b:http://h:1", "the same address h:1"),
        ] {
            let text = refused("advertisedListeners", value);
            for part in [wrong, "advertisedListeners", "external:pulsar://HOST:PORT"] {
                assert!(text.contains(part), "{text}");
            }
        }
        let text = refused("bindAddresses", "a:pulsar+ssl://0.0.0.0");
        assert!(text.contains("does not end in HOST:PORT"), "{text}");
    }
}
