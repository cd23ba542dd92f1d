"""Every use of another project's private names, so that a new release breaks one place only."""
