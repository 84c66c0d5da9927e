# Real launchers start examples/quick_start; each test skips where its launcher is not installed (scripts/test.sh installs
# them). Once is enough: sanitizers see joins in tests/transport.
if(TERSUM_EXAMPLES AND NOT TERSUM_SANITIZE)
  find_package(Python3 3.11 REQUIRED COMPONENTS Interpreter)
  foreach(launcher torchrun openmpi mpich slurm)
    add_test(NAME process_managers.${launcher}
      COMMAND Python3::Interpreter -B ${CMAKE_CURRENT_SOURCE_DIR}/process_managers_test.py ${launcher} $<TARGET_FILE:quick_start>)
    set_tests_properties(process_managers.${launcher} PROPERTIES LABELS "cpu;multiprocess" TIMEOUT 300
      SKIP_RETURN_CODE 77)
  endforeach()
endif()
