//! The history of a Kontiki cluster's objects: who changed what, differences, undelete and rollback.
