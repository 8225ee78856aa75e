name: runner
description: Prepares a hosted runner for large builds, and for tests that change their user or namespaces.
runs:
  using: composite
  steps:
    # GitHub guarantees only 14 GB of free disk space, and the builds of one job can need more.
    - name: Remove unused SDKs
      run: |
        sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift "$RUNNER_TOOL_CACHE/CodeQL"
        df -h .
      shell: bash
    # Some tests start binaries in the checkout without root's right to ignore file modes.
    - name: Let other users enter the home directory
      run: chmod o+x "$HOME"
      shell: bash
    # Ubuntu's AppArmor policy denies all capabilities in a user namespace that an unprivileged process has created.
    - name: Allow user namespaces
      run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      shell: bash
