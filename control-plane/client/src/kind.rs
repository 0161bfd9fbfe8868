//! A macro that declares a struct as a custom resource type.

/// Implements the traits that [`Object`](crate::Object) requires for a struct with a `metadata` field. The scope is
/// `NamespaceResourceScope` or `ClusterResourceScope`. The kind is the struct's name, unless `as` gives another.
///
/// The macro does not encode `apiVersion` and `kind`, which the server fills in. Server-side apply
/// requests must set them explicitly.
#[doc(hidden)]
#[macro_export]
macro_rules! kind {
    ($name:ident, $group:literal, $version:literal, $plural:literal, $scope:ident) => {
        $crate::kind!($name as stringify!($name), $group, $version, $plural, $scope);
    };
    ($name:ident as $kind:expr, $group:literal, $version:literal, $plural:literal, $scope:ident) => {
        impl k8s_openapi::Resource for $name {
            const API_VERSION: &'static str = concat!($group, "/", $version);
            const GROUP: &'static str = $group;
            const KIND: &'static str = $kind;
            const VERSION: &'static str = $version;
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = k8s_openapi::$scope;
        }

        impl k8s_openapi::Metadata for $name {
            type Ty = k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

            fn metadata(&self) -> &Self::Ty {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut Self::Ty {
                &mut self.metadata
            }
        }
    };
}
