package testserver

import "testing"

// NewTestConfig returns a configuration that tests can modify before they start a server.
func NewTestConfig(testing.TB) *Settings {
	return &Settings{}
}
