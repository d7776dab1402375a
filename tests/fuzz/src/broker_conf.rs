//! A `broker.conf`: its encoding, the properties syntax, and the value of every setting.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

use rustix::fs::{MemfdFlags, memfd_create};
use vela_config::{Conf, DEFINITIONS, Settings, resolve_with};

/// Reads the input as the broker reads its configuration file. No broker is started with the result.
pub fn run(data: &[u8]) {
    let mut file = File::from(memfd_create("broker.conf", MemfdFlags::CLOEXEC).unwrap());
    file.write_all(data).unwrap();
    let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
    let conf = match Conf::read(Some(&path), []) {
        Ok(conf) => conf,
        Err(error) => return assert_one_line(&error),
    };
    if let Some(unserved) = conf.unserved() {
        assert_one_line(&unserved.to_string());
    }
    let effective = match resolve_with(&|_| None, &|_| None, &conf) {
        Ok(effective) => effective,
        Err(error) => return assert_one_line(&error.to_string()),
    };
    // The admin API shows settings as text, and operators paste that text into other files.
    let (defaults, mut copy) = (Settings::default(), Settings::default());
    for definition in DEFINITIONS {
        let shown = definition.get(&effective.settings);
        if shown != definition.get(&defaults) {
            let name = definition.name;
            assert!(definition.set(&mut copy, &shown), "{name}={shown:?}");
        }
    }
}

/// Text from the file must not add lines to the broker's log.
fn assert_one_line(message: &str) {
    assert!(!message.contains(['\n', '\r']), "{message:?}");
}
