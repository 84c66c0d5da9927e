# tersum-check on CPUs. tests/simgpu runs the same file on the simulated GPU.
if(TERSUM_SANITIZE OR NOT TARGET tersum-info)
  return()
endif()
tersum_pytest(check test_check.py)
