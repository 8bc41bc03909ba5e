package mandoline

import (
	"os/exec"
	"testing"
)

// tests/released/README.md says why the programs never change.
func TestProgramsForReleasedPackagesStillRun(t *testing.T) {
	for _, commit := range []string{"45b1b9f7", "a80eeecd"} {
		program := exec.Command("go", "run", "../../tests/released/"+commit+"/library.go")
		if output, err := program.CombinedOutput(); err != nil {
			t.Errorf("%s: %v\n%s", commit, err, output)
		}
	}
}
