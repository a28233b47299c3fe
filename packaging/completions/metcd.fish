# Generated at load time, so that the completions match the installed version.
metcd completions fish | source
