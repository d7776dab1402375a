//! The package management routes. Files of any size are streamed in parts.

mod form;

use self::form::PackageUploadForm;
use crate::admission::{UnreadRequestBody, leased};
use crate::body::{self, RequestBody};
use crate::given::RawJson;
use crate::pool::{FairPermitPool, HttpMemoryPool};
use crate::response::{self, ApiError};
use crate::routes::Operation::ManagePackages;
use crate::routes::{AuthorizedRoutes, get, post};
use crate::{ApiResult, ApiState};
use axum::body::Body;
use axum::extract::{FromRequestParts, Path};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse;
use futures_util::stream;
use ring::rand::{SystemRandom, generate};
use std::collections::HashMap;
use std::sync::Arc;
use vela_control::ControlPlaneError;
use vela_control::packages::{
    self, PART_BYTES, PackageDownload, PackageMetadata, PackageName, PackageUpload,
};
use vela_limiter::Account;

/// Maximum length of a package name or version, in bytes. Longer values get 412.
const NAME_MAX: usize = 255;
/// Maximum size of a version's metadata as JSON, in bytes. Larger metadata gets 413.
const METADATA_MAX: usize = 8 << 10;
/// Memory charged per package upload or download: one part of the file, plus its copies in transit
/// to or from another broker.
const TRANSFER_BYTES: u64 = 4 * PART_BYTES;
/// Maximum number of package file parts being written to or read from their topics at once. Further
/// parts wait here, because the broker that owns the topic cannot reject them.
const PARTS: u64 = 4;

/// The resource pools for package uploads and downloads. Transfers are long-running, so they do not
/// use the pools of other requests.
#[derive(Clone)]
pub(super) struct PackageTransferPools {
    memory: HttpMemoryPool,
    parts: FairPermitPool,
}

impl PackageTransferPools {
    pub(super) fn new(account: &Account) -> Self {
        Self {
            memory: HttpMemoryPool::new(account),
            parts: FairPermitPool::new(PARTS),
        }
    }
}

pub(super) fn routes() -> AuthorizedRoutes {
    let file = post(ManagePackages, upload).streamed();
    AuthorizedRoutes::under("/admin/v3/packages/{type}/{tenant}/{namespace}")
        .route("", get(ManagePackages, list))
        .route("/{package}", get(ManagePackages, list))
        .route(
            "/{package}/{version}",
            file.get(ManagePackages, download)
                .delete(ManagePackages, delete),
        )
        .route(
            "/{package}/{version}/metadata",
            get(ManagePackages, metadata).put(ManagePackages, set_metadata),
        )
}

/// Extracts a package name from the path. On list routes, the version is empty, and possibly the
/// name too.
impl FromRequestParts<ApiState> for PackageName {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &ApiState) -> Result<Self, ApiError> {
        if !api.settings().enable_packages_management {
            return Err(response::unavailable(
                "Packages are not served: enablePackagesManagement is false",
            ));
        }
        let Path(mut path) = Path::<HashMap<String, String>>::from_request_parts(parts, api)
            .await
            .map_err(|_| response::bare(StatusCode::BAD_REQUEST))?;
        let mut take = |part, is_valid: fn(&str) -> bool, rule: &str| match path.remove(part) {
            Some(text) if !is_valid(&text) => Err(response::precondition_failed(&format!(
                "Invalid {part} {text:?}: {rule}"
            ))),
            text => Ok(text.unwrap_or_default()),
        };
        let [tenant, namespace] = ["tenant", "namespace"]
            .map(|part| take(part, response::is_name, "use letters, digits and - = : . _"));
        let rule = format!("use up to {NAME_MAX} bytes, without / and @");
        Ok(Self {
            kind: take("type", is_kind, "use function, source or sink")?.to_ascii_lowercase(),
            namespace: format!("{}/{}", tenant?, namespace?),
            name: take("package", is_name, &rule)?,
            version: take("version", is_name, &rule)?,
        })
    }
}

fn is_kind(text: &str) -> bool {
    ["function", "source", "sink"]
        .iter()
        .any(|kind| kind.eq_ignore_ascii_case(text))
}

fn is_name(text: &str) -> bool {
    let is_reserved = |c: char| c == '/' || c == '@' || c.is_control();
    text.len() <= NAME_MAX && !matches!(text, "" | "." | "..") && !text.contains(is_reserved)
}

fn parse_metadata(json: RawJson<'_>) -> Result<PackageMetadata, ApiError> {
    if json.is_null() {
        return Ok(PackageMetadata::default());
    }
    let fields = body::object(json, "The metadata of a package")?;
    let text = |name: &str| match fields.get(name).map(RawJson::lenient_text) {
        Some(None) => Err(response::invalid(&format!("{name} must be a string"))),
        text => Ok(text.flatten().map(String::from)),
    };
    Ok(PackageMetadata {
        description: text("description")?,
        contact: text("contact")?,
        create_time: body::number(&fields, "createTime", 0)?,
        modification_time: body::number(&fields, "modificationTime", 0)?,
        properties: fields.get("properties").map(body::string_map).transpose()?,
    })
}

fn metadata_too_large() -> ApiError {
    let text = format!("The metadata of a package may have at most {METADATA_MAX} bytes of UTF-8");
    response::reason(StatusCode::PAYLOAD_TOO_LARGE, &text).into()
}

async fn list(api: ApiState, of: PackageName) -> ApiResult {
    let name = Some(of.name.as_str()).filter(|it| !it.is_empty());
    response::json(&packages::list(&api, &of.kind, &of.namespace, name).await?)
}

async fn metadata(api: ApiState, name: PackageName) -> ApiResult {
    response::json(&packages::metadata(&api, &name).await?)
}

async fn set_metadata(api: ApiState, name: PackageName, body: RequestBody) -> ApiResult {
    body.short_text(METADATA_MAX)
        .ok_or_else(metadata_too_large)?;
    let metadata = parse_metadata(body.json()?)?;
    response::no_content(packages::set_metadata(&api, &name, metadata).await)
}

async fn delete(api: ApiState, name: PackageName) -> ApiResult {
    to_its_end(async move { Ok(packages::delete(&api, &name).await?) }).await
}

/// Runs a multi-step change to completion, even if the client disconnects.
async fn to_its_end(
    change: impl Future<Output = Result<(), ApiError>> + Send + 'static,
) -> ApiResult {
    let outcome = tokio::spawn(change).await;
    response::no_content(outcome.map_err(|error| response::internal(&error.to_string()))?)
}

async fn upload(
    api: ApiState,
    name: PackageName,
    headers: HeaderMap,
    body: UnreadRequestBody,
) -> ApiResult {
    let lease = api
        .transfers
        .memory
        .reserve(api.owner(), TRANSFER_BYTES)
        .await?;
    let length = body.length().await;
    let form = PackageUploadForm::new(&api, &headers, body)?;
    let id = generate(&SystemRandom::new())
        .map_err(|_| response::internal("the operating system's random number generator failed"))?;
    let id = u128::from_le_bytes(id.expose());
    to_its_end(async move {
        let _lease = lease;
        let mut upload = PackageUpload::begin(&api, name, id, length.unwrap_or(u64::MAX)).await?;
        let outcome = async {
            upload.check_size(length.unwrap_or(0).saturating_sub(form::overhead(&api)))?;
            let metadata = form.store(&api, &mut upload).await?;
            Ok(upload.finish(metadata).await?)
        };
        let outcome = outcome.await;
        if outcome.is_err() {
            upload.abandon().await;
        }
        outcome
    })
    .await
}

async fn download(api: ApiState, name: PackageName) -> ApiResult {
    let lease = api
        .transfers
        .memory
        .reserve(api.owner(), TRANSFER_BYTES)
        .await?;
    let _place = api.transfers.parts.take(api.owner()).await;
    let file = PackageDownload::open(&api, name).await?;
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, file.bytes.to_string()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
    ];
    let parts = stream::try_unfold(
        (api, file, Arc::new(lease)),
        |(api, mut file, lease)| async {
            let _place = api.transfers.parts.take(api.owner()).await;
            // Each part of the file shares the memory reservation, because the last part outlives
            // the response stream.
            let part = file.next().await?.map(|it| leased(it, Arc::clone(&lease)));
            Ok::<_, ControlPlaneError>(part.map(|part| (part, (api, file, lease))))
        },
    );
    Ok((headers, Body::from_stream(parts)).into_response())
}
