//go:build tools

// Package peers pins an etcd 3.5 that leaves its table of members stale. It is never compiled: it
// exists so that go.mod and go.sum list everything `cargo xtask peers` builds.
package peers

import _ "go.etcd.io/etcd/server/v3"
