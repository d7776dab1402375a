//! The signature algorithms of JSON Web Tokens (RFC 7518, section 3).

use clap::ValueEnum;

/// A supported value of a JWT's `alg` header. `none` is deliberately not supported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "verbatim")]
pub(super) enum JwtAlgorithm {
    HS256,
    HS384,
    HS512,
    RS256,
    RS384,
    RS512,
    PS256,
    PS384,
    PS512,
    ES256,
    ES384,
    ES512,
}

/// The kind of key that a signature algorithm uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JwtKeyType {
    Secret,
    Rsa,
    EllipticCurve,
}

impl JwtAlgorithm {
    pub(super) fn named(name: &str) -> Option<Self> {
        Self::from_str(name, false).ok()
    }

    pub(super) fn name(self) -> String {
        format!("{self:?}")
    }

    pub(super) fn key_type(self) -> JwtKeyType {
        match self {
            Self::HS256 | Self::HS384 | Self::HS512 => JwtKeyType::Secret,
            Self::RS256 | Self::RS384 | Self::RS512 | Self::PS256 | Self::PS384 | Self::PS512 => {
                JwtKeyType::Rsa
            }
            Self::ES256 | Self::ES384 | Self::ES512 => JwtKeyType::EllipticCurve,
        }
    }
}
